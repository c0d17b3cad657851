// Makes a step wait while its team has too many open votes, or its agent has too many open negotiations.

import { MusterError } from "../../client/errors.js";
import type { Attempt } from "../attempt/attempt.js";
import { RetryLater } from "../errors.js";

const TIMEOUT_MS_MIN = 1_000;

/** Returns what is left of a timeout that began with the caller's step, which may have waited at a limit. */
export function remainingMs(attempt: Attempt, timeoutMs: number): number {
  const { tries, startedMs } = attempt.scope();
  const waitedMs = tries > 1 ? attempt.replay.now() - startedMs : 0;
  return Math.max(timeoutMs - waitedMs, Math.min(timeoutMs, TIMEOUT_MS_MIN));
}

/** Rethrows a request's error. If a limit that frees itself has caused the error, the step runs again later. */
export function retryLaterAtLimit(error: unknown): never {
  if (error instanceof MusterError && error.code === "limit_reached" && error.details.retry_after_ms) {
    throw new RetryLater(Number(error.details.retry_after_ms), error.message);
  }
  throw error;
}
