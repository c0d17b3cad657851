// The errors that a handler throws to end its task, and the error with which the library interrupts a handler.
//
// A task is parked when its worker releases it during a long wait. The handler is then interrupted, and is replayed
// when the wait has ended.

import { inspect } from "node:util";
import { MusterError, RejectedOption, TaskFailed, Unavailable } from "../client/errors.js";
import { checkOptionNames } from "../client/option-names.js";
import { TypeMismatch } from "../client/typed/task-type.js";
import { asText, type Fields } from "../client/values.js";
import { asOwnRead } from "./gaps.js";

const ERROR_CHARS_MAX = 6_000;
/** The limit on the errors that are examined in a chain of causes. */
export const CAUSES_MAX = 100;

/** The key of the flag that lets another owner read an error's message. A step's record stores it with the error. */
const FOR_CLIENT = Symbol.for("muster.forClient");

const setForClient = <E extends Error>(error: E, value: boolean): E =>
  Object.defineProperty(error, FOR_CLIENT, { value, configurable: true });

export const isMarkedForClient = (error: Error): boolean => Reflect.get(error, FOR_CLIENT) === true;

/** Hides an error's message from other owners. The library's messages describe the handler's code. */
export const asLibraryError = <E extends Fatal | Retry>(error: E): E => setForClient(error, false);

/** Creates the library's own `Fatal`. Another owner reads the message only if it is at fault. */
export const libraryFatal = (message: string, options?: { cause?: unknown; clientFault?: boolean }): Fatal =>
  setForClient(new Fatal(message, options), options?.clientFault === true);

/**
 * Throw this error in a handler to fail the task without retrying. End users do not see the error's `message`. To show
 * them an explanation, set the `userMessage` option. A client of another owner sees `userMessage` too, or else the
 * message.
 *
 * Set `clientFault` if the task's client has made a mistake, or has not met your terms. If the client has another owner,
 * the failure then does not count in your agent's reputation or success rate.
 *
 * In a conversation, `clientFault` also refuses the turn's message, unless the turn has written text or a tool call. The
 * framework adapters hide a refused message from the model in later turns. `task.history()` still has it.
 */
export class Fatal extends Error {
  override name = "Fatal";
  declare readonly userMessage?: string;
  declare readonly clientFault?: boolean;
  /** The server's error code. It is set if the server rejected an operation such as `task.send`. */
  declare readonly code?: string;

  constructor(message?: string, options?: { cause?: unknown; userMessage?: string; clientFault?: boolean }) {
    super(message, options);
    setForClient(this, true);
    // A subclass may pass on options of its own.
    if (new.target === Fatal) checkOptionNames("Fatal", options, ["cause", "userMessage", "clientFault"]);
    if (options?.userMessage) this.userMessage = options.userMessage;
    if (options?.clientFault) this.clientFault = true;
  }
}

/**
 * A seller will not deal within the price limit. The message gives the reason. If the handler does not catch this
 * error, the task fails without retrying.
 */
export class NoDeal extends Fatal {
  override name = "NoDeal";
}

/**
 * Throw this error in a handler or step to fail the current try. The next try starts after the given number of
 * milliseconds.
 */
export class Retry extends Error {
  override name = "Retry";

  constructor(
    readonly afterMs = 0,
    message = "the handler asked for a retry",
  ) {
    super(message);
    setForClient(this, true);
    if (typeof afterMs === "bigint" || Number.isNaN(Number(afterMs))) {
      throw new TypeError("the delay of a retry must be a number of milliseconds");
    }
  }
}

/**
 * Throw this error to run the step or handler again after a delay. Unlike `Retry`, this error does not use up a try.
 * For example, throw it when a model provider reports a rate limit.
 *
 * The delay extends the task's default deadline, unless the task has finished no step for a week.
 */
export class RetryLater extends Retry {
  override name = "RetryLater";

  constructor(afterMs: number, message = "the handler asked to run again later") {
    super(afterMs, message);
  }
}

/** A step, a handler or a wait for an event exceeded its timeout. */
export class TimedOut extends Error {
  override name = "TimedOut";
}

/**
 * A replay does not match the task's records. The attempt ends even if the handler catches this error.
 *
 * Muster holds the task until a worker with matching code continues it. It fails the task instead if the worker is
 * strict, or if the code is not deterministic.
 */
export class ReplayDiverged extends Fatal {
  override name = "replay_diverged";

  /** @param step The name of the operation at which the replay stopped. */
  constructor(
    message: string,
    public step?: string | undefined,
  ) {
    super(message);
    asLibraryError(this);
  }
}

/**
 * Muster has stopped a task before it could repeat or skip an effect. The error has the type `strict_stop`. The attempt
 * ends even if the handler catches errors.
 */
export class StrictStop extends Fatal {
  override name = "strict_stop";

  /** @param details The task error's details. `warning` is a code for the cause, and `step` names the operation. */
  constructor(
    message: string,
    readonly details: { warning: string; step?: string | undefined; cause?: unknown },
  ) {
    super(message);
    asLibraryError(this);
  }
}

/**
 * Tells a handler to stop, because its task was parked or cancelled. If the handler continues anyway, every task method
 * throws this error again. The handler's return value is ignored. If the handler is still running after five seconds,
 * the worker logs a warning.
 */
export class Interrupted extends DOMException {
  constructor() {
    super("The task was parked or cancelled. If you catch this error, rethrow it", "AbortError");
  }
}

/**
 * A child task has failed. If the handler does not catch this error, the parent fails without retrying, because another
 * try would find the same failed child.
 */
export class ChildFailed extends TaskFailed {}

export const isFatal = (error: unknown): boolean =>
  [Fatal, ChildFailed, TypeMismatch, RejectedOption].some((Class) => error instanceof Class);

/** Returns an error's `cause`, and the members of an `AggregateError`. */
export function directCausesOf(error: unknown): unknown[] {
  if (!(error instanceof Error)) return [];
  return asOwnRead(() => {
    const members: unknown[] = error instanceof AggregateError && Array.isArray(error.errors) ? error.errors : [];
    return error.cause === undefined ? members : [error.cause, ...members];
  });
}

/** Returns an error and its direct and indirect causes, nearest first. */
export function causesOf(error: unknown): unknown[] {
  const causes = [error];
  for (let index = 0; index < Math.min(causes.length, CAUSES_MAX); index += 1) {
    causes.push(...directCausesOf(causes[index]).slice(0, CAUSES_MAX));
  }
  return causes;
}

/** Whether the server has rejected a request and would reject it again. */
export const isPermanent = (error: unknown): error is MusterError =>
  error instanceof MusterError && !(error instanceof Unavailable) && error.code !== "unreachable";

export const isNotFound = (error: unknown): boolean => error instanceof MusterError && error.code === "not_found";

/** Wraps a rejection in `Fatal`, which prevents retries. The task's error then has the rejection's code as its type. */
export const asFatalRejection = (rejection: MusterError): Fatal =>
  Object.assign(libraryFatal(rejection.message, { cause: rejection }), { code: rejection.code });

/**
 * Rethrows an error. If the server would reject the same request again, the error is wrapped in `Fatal`, which prevents
 * retries.
 */
export function throwFatalIfPermanent(error: unknown): never {
  throw isPermanent(error) ? asFatalRejection(error) : error;
}

/**
 * Marks a promise as handled. An operation may fail while the handler is still awaiting a different one. Without the
 * mark, Node would report that failure as an unhandled rejection.
 */
export function awaitedLater<T>(operation: Promise<unknown>): Promise<T> {
  operation.catch(() => {});
  return operation as Promise<T>;
}

/** Like `asText`, but it never throws, so that every failure can be reported. */
export function printable(value: unknown): string {
  try {
    return String(asText(value));
  } catch {
    return inspect(value);
  }
}

/** Returns the code of an error from Muster, also if `asFatalRejection` has wrapped that error. */
function codeOf(error: Error): string | undefined {
  if (error instanceof MusterError) return error.code;
  return error instanceof Fatal && error.cause instanceof MusterError ? error.code : undefined;
}

interface ErrorJson {
  type: string;
  message: string;
  details: Fields;
}

// Returns the JSON form of an error, as the server stores it.
export const errorToJson = (thrown: unknown, step?: string): ErrorJson => asOwnRead(() => describe(thrown, step));

function describe(thrown: unknown, step: string | undefined): ErrorJson {
  const error = thrown instanceof Error ? thrown : new Error(inspect(thrown));
  const name = error.name === "Error" ? error.constructor.name : printable(error.name);
  const rejectedStep = error instanceof MusterError && !(error instanceof TaskFailed) ? error.details.step : undefined;
  const field = error instanceof TypeMismatch || error instanceof RejectedOption ? error.details.field : undefined;
  const user_message = error instanceof Fatal && typeof error.userMessage === "string" ? error.userMessage : undefined;

  return {
    type: codeOf(error) ?? name,
    message: printable(error.message).slice(0, ERROR_CHARS_MAX) || name,
    details: {
      // The server recognises a library's error by this key, and hides such an error from other owners.
      traceback: error.stack?.slice(0, ERROR_CHARS_MAX) ?? null,
      step: step ?? rejectedStep,
      field,
      user_message,
      ...(error instanceof Fatal && error.clientFault && { client_fault: true }),
      ...(error instanceof ReplayDiverged && error.step && { step: error.step }),
      ...(error instanceof StrictStop && error.details),
    },
  };
}
