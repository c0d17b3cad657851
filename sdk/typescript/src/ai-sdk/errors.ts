// Decides which errors end a task, which are tried again, and which the model is told of.

import * as ai from "ai";
import { asText, type Fields, isFields } from "../client/values.js";
import { Fatal, Interrupted, Retry } from "../worker/errors.js";

/** The SDK's own bound on a provider's `retry-after`. */
const RETRY_AFTER_MS_MAX = 60_000;
/** These also come within a stream, which has no status, or with the status 429. */
const PERMANENT_CODES: unknown[] = ["context_length_exceeded", "insufficient_quota", "invalid_prompt"];

/** Another try would get the same answers from its records, or ask a guardrail until that gives way. */
class AgentFailed extends Fatal {}

/** A provider has said when to ask again. */
class ProviderBusy extends Retry {}

/** A sub-agent's failure is not: the model that has called it is told, as of any tool's error. */
const isForMuster = (error: unknown): boolean =>
  (error instanceof Retry || error instanceof Interrupted || error instanceof Fatal) &&
  !(error instanceof AgentFailed || error instanceof ProviderBusy);

const messageOf = (error: unknown): string => asText(isFields(error) ? (error.message ?? error) : error);

/** Among them are the marks that the SDK's `isInstance` looks for. */
const fieldsOf = (error: unknown): object =>
  error instanceof Error ? { cause: error, ...error, name: error.name } : { cause: error, name: "ProviderError" };

export const asFinal = (error: unknown): unknown =>
  isForMuster(error) ? error : Object.assign(new AgentFailed(messageOf(error)), fieldsOf(error));

/** The application's own errors, as of a `prepareStep`, use a try like any in a handler. */
export function finalIfOfSdk(error: unknown): never {
  throw ai.AISDKError.isInstance(error) && !ai.DownloadError.isInstance(error) ? asFinal(error) : error;
}

/** Providers nest their error object in different ways. */
function hasPermanentCode(error: unknown, levels = 3): boolean {
  if (!isFields(error) || levels < 0) return false;
  const nested = [error.data, error.error, error.response];
  return PERMANENT_CODES.includes(error.code) || nested.some((inner) => hasPermanentCode(inner, levels - 1));
}

function retryAfterMs({ "retry-after-ms": ms, "retry-after": after }: Fields): number {
  if (ms !== undefined) return Number(ms);
  return Number.isNaN(Number(after)) ? Date.parse(String(after)) - Date.now() : Number(after) * 1_000;
}

/** What a model's step throws. A provider sends an error within its stream as plain data. */
export function ofModel(error: unknown): unknown {
  if (!isFields(error)) return asFinal(error);
  const { isRetryable = !(error instanceof Error), responseHeaders } = error;
  if (!isRetryable || hasPermanentCode(error)) return asFinal(error);
  const afterMs = retryAfterMs(isFields(responseHeaders) ? responseHeaders : {});
  const isTimed = afterMs >= 0 && afterMs < RETRY_AFTER_MS_MAX;
  const retried = isTimed ? new ProviderBusy(afterMs, messageOf(error)) : new Error(messageOf(error));
  return Object.assign(retried, fieldsOf(error));
}

/** What a function has returned or thrown, in a form for a step's result. */
export type Outcome<Value> = { value: Value } | { error: RecordedError } | { thrown: unknown };

interface RecordedError {
  name: string;
  message: string;
  /** What the model is told. An error's class may have its own `toString`, as Node's and zod's have. */
  text: string;
}

/** For functions whose errors the SDK deals with. Only Muster's own errors fail the step. */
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

export const errorOf = (outcome: Outcome<unknown>): unknown =>
  "error" in outcome ? restored(outcome.error) : "thrown" in outcome ? outcome.thrown : undefined;

export function valueOf<Value>(outcome: Outcome<Value>): Value {
  if ("error" in outcome || "thrown" in outcome) throw errorOf(outcome);
  return outcome.value;
}
