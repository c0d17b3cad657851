// The errors with which a handler ends its task, and the one that ends a handler.

import { inspect } from "node:util";
import { MusterError, TaskFailed } from "../client/errors.js";
import { asText } from "../client/values.js";

const ERROR_CHARS_MAX = 6_000;

/** Fails the task without another try. */
export class Fatal extends Error {
  override name = "Fatal";
}

/** Fails this try. The next begins after so many milliseconds. */
export class Retry extends Error {
  override name = "Retry";

  constructor(
    readonly afterMs = 0,
    message = "the handler asked for a retry",
  ) {
    super(message);
  }
}

/** The task was parked or cancelled. From then on all its methods throw this, and the handler's result is ignored. */
export class Interrupted extends DOMException {
  constructor() {
    super("The task was parked or cancelled; throw this on", "AbortError");
  }
}

/** Fatal unless it is caught, since another try would find the same child. */
export class ChildFailed extends TaskFailed {}

export const isFatal = (error: unknown): boolean => error instanceof Fatal || error instanceof ChildFailed;

/** The library's ids are well-formed, so the server refuses one only once its question is answered. */
export const isAlreadyAnswered = (error: unknown): boolean =>
  error instanceof MusterError && error.details.field === "questions[0].id";

/** An operation may fail while the handler awaits another, which Node would take for an unhandled rejection. */
export function awaitedLater<T>(operation: Promise<unknown>): Promise<T> {
  operation.catch(() => {});
  return operation as Promise<T>;
}

export function describe(thrown: unknown): object {
  const error = thrown instanceof Error ? thrown : new Error(inspect(thrown));
  const name = error.name === "Error" ? error.constructor.name : error.name;
  return {
    type: error instanceof MusterError ? error.code : name,
    message: asText(error.message).slice(0, ERROR_CHARS_MAX) || name,
    details: { traceback: error.stack?.slice(0, ERROR_CHARS_MAX) },
  };
}

/** The value as it would come back from the server. */
export function checkedJson(what: string, value: unknown): unknown {
  function refuseLosses(_: string, item: unknown): unknown {
    if ([Map, Set, Promise, Response].some((Class) => item instanceof Class))
      throw new TypeError(`${String(item)} would become {}`);
    return item;
  }
  try {
    return value === undefined ? undefined : JSON.parse(JSON.stringify(value, refuseLosses));
  } catch (error) {
    throw new Fatal(`${what} must be JSON: ${(error as Error).message}`);
  }
}
