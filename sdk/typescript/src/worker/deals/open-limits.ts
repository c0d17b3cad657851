// Makes a step wait while its team has too many open votes, or its agent has too many open negotiations.

import { MusterError } from "../../client/errors.js";
import type { Attempt } from "../attempt/attempt.js";
import { asLibraryError, RetryLater } from "../errors.js";

const TIMEOUT_MS_MIN = 1_000;

/**
 * Returns what is left of a timeout after the caller's step has waited at a limit. This reads no clock, because a
 * request that is repeated after a crash must be the same.
 */
export function remainingMs(attempt: Attempt, timeoutMs: number): number {
  const waitedMs = attempt.scope().state.waited_ms ?? 0;
  return Math.max(timeoutMs - waitedMs, Math.min(timeoutMs, TIMEOUT_MS_MIN));
}

/** Rethrows a request's error. If a limit that frees itself has caused the error, the step runs again later. */
export function retryLaterAtLimit(attempt: Attempt, error: unknown): never {
  if (error instanceof MusterError && error.code === "limit_reached" && error.details.retry_after_ms) {
    const waitMs = Number(error.details.retry_after_ms);
    const { state } = attempt.scope();
    state.waited_ms = (state.waited_ms ?? 0) + waitMs;
    throw asLibraryError(new RetryLater(waitMs, error.message));
  }
  throw error;
}
