// Makes a step wait while its team has too many open votes, or its agent has too many open negotiations.

import { MusterError } from "../../client/errors.js";
import type { Attempt } from "../attempt/attempt.js";
import { TIMEOUT_DELAYED } from "../attempt/warnings.js";
import { RetryLater } from "../errors.js";

/** Rethrows a request's error. If a limit that frees itself has caused the error, the step runs again later. */
export function retryLaterAtLimit(attempt: Attempt, error: unknown): never {
  if (error instanceof MusterError && error.code === "limit_reached" && error.details.retry_after_ms) {
    attempt.warn(TIMEOUT_DELAYED);
    throw new RetryLater(Number(error.details.retry_after_ms), error.message);
  }
  throw error;
}
