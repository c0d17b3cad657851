// Decides which errors fail a task, which are retried, and which are reported to the model.
//
// The worker treats three errors specially: `Fatal` fails the task without a retry, `Retry` asks for another try after
// a delay, and `Interrupted` stops a handler whose task was cancelled or released from the worker.

import * as ai from "ai";
import { asText, type Fields, isFields } from "../client/values.js";
import { asLibraryError, Fatal, Interrupted, libraryFatal, Retry } from "../worker/errors.js";

/** The AI SDK's own limit on a provider's `retry-after`. */
const RETRY_AFTER_MS_MAX = 60_000;
/**
 * Provider error codes that are never retried. The HTTP status cannot be relied on, because these errors may arrive
 * inside a stream or with the status 429.
 */
const PERMANENT_CODES: unknown[] = ["context_length_exceeded", "insufficient_quota", "invalid_prompt"];

/**
 * A failure of the agent that is not retried. A retry might only replay the same recorded responses. And if a guardrail
 * has blocked a request, retries would repeat the request until one got past the guardrail.
 */
class AgentFailed extends Fatal {}

/** A provider has said when to retry. */
class ProviderBusy extends Retry {}

/** Returns an error whose `code` becomes the type of the task's error. */
export const fatalError = (message: string, code: string): Fatal =>
  Object.assign(libraryFatal(message), { name: code, code });

/**
 * Whether an error must be passed on to Muster's worker unchanged. If a tool runs a sub-agent and the sub-agent fails,
 * that error is not passed on. Instead, the model that called the tool receives it as an ordinary tool error.
 */
const isForMuster = (error: unknown): boolean =>
  (error instanceof Retry || error instanceof Interrupted || error instanceof Fatal) &&
  !(error instanceof AgentFailed || error instanceof ProviderBusy);

const messageOf = (error: unknown): string => asText(isFields(error) ? (error.message ?? error) : error);

/** Copies an error's fields, including the markers that the AI SDK's `isInstance` looks for. */
const fieldsOf = (error: unknown): object =>
  error instanceof Error ? { cause: error, ...error, name: error.name } : { cause: error, name: "ProviderError" };

export const asFatal = (error: unknown): unknown =>
  isForMuster(error) ? error : Object.assign(asLibraryError(new AgentFailed(messageOf(error))), fieldsOf(error));

/**
 * Rethrows an error. If the error comes from the AI SDK, it is made fatal first, unless it is a failed download. The
 * application's own errors, for example from `prepareStep`, are retried like any error in a handler.
 */
export function throwFatalIfSdkError(error: unknown): never {
  throw ai.AISDKError.isInstance(error) && !ai.DownloadError.isInstance(error) ? asFatal(error) : error;
}

/**
 * Whether an error has one of the `PERMANENT_CODES`. Nested objects are searched too, because each provider puts the
 * code in a different place.
 */
function hasPermanentCode(error: unknown, levels = 3): boolean {
  if (!isFields(error) || levels < 0) return false;
  const nested = [error.data, error.error, error.response];
  return PERMANENT_CODES.includes(error.code) || nested.some((inner) => hasPermanentCode(inner, levels - 1));
}

function retryAfterMs({ "retry-after-ms": ms, "retry-after": after }: Fields): number {
  if (ms !== undefined) return Number(ms);
  return Number.isNaN(Number(after)) ? Date.parse(String(after)) - Date.now() : Number(after) * 1_000;
}

/**
 * Converts a model's error into the error that the model's step throws. The argument is not always an `Error`, because
 * an error within a stream arrives as plain data.
 */
export function classifyModelError(error: unknown): unknown {
  if (!isFields(error)) return asFatal(error);
  const { isRetryable = !(error instanceof Error), responseHeaders } = error;
  if (!isRetryable || hasPermanentCode(error)) return asFatal(error);

  const afterMs = retryAfterMs(isFields(responseHeaders) ? responseHeaders : {});
  const hasUsableDelay = afterMs >= 0 && afterMs < RETRY_AFTER_MS_MAX;
  const retried = hasUsableDelay
    ? asLibraryError(new ProviderBusy(afterMs, messageOf(error)))
    : new Error(messageOf(error));
  return Object.assign(retried, fieldsOf(error));
}

/** A function's return value or exception, in a form that can be recorded as a step's result. */
export type Outcome<Value> = { value: Value } | { error: RecordedError } | { thrown: unknown };

interface RecordedError {
  name: string;
  message: string;
  /** The text that the model receives. An error class may have its own `toString`, as Node's and Zod's do. */
  text: string;
}

/**
 * Runs a function and returns its result or error as data, so that the AI SDK can handle the error later. Errors that
 * are meant for Muster's worker, such as `Fatal`, are rethrown and fail the step.
 */
export async function outcomeOf<Value>(work: () => Value | PromiseLike<Value>): Promise<Outcome<Value>> {
  try {
    return { value: await work() };
  } catch (error) {
    if (isForMuster(error)) throw error;
    if (!(error instanceof Error)) return { thrown: error ?? null };
    return { error: { name: error.name, message: error.message, text: String(error) } };
  }
}

const restored = ({ text, ...fields }: RecordedError): Error =>
  Object.defineProperty(Object.assign(new Error(), fields), "toString", { value: () => text });

export function errorOf(outcome: Outcome<unknown>): unknown {
  if ("error" in outcome) return restored(outcome.error);
  return "thrown" in outcome ? outcome.thrown : undefined;
}

export function valueOf<Value>(outcome: Outcome<Value>): Value {
  if ("error" in outcome || "thrown" in outcome) throw errorOf(outcome);
  return outcome.value;
}
