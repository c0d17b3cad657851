// Retries a function with exponential backoff.

import { setTimeout as sleep } from "node:timers/promises";
import { checkOptionNames } from "../client/option-names.js";

export const RETRY_OPTION_NAMES = ["maxAttempts", "baseDelayMs", "maxDelayMs"] satisfies (keyof RetryOptions)[];

/** The number of attempts and the delays between them. */
export interface RetryOptions {
  /** The maximum number of attempts. The default is 3. */
  maxAttempts?: number;
  /** The initial delay between attempts, in milliseconds. The default is 100. */
  baseDelayMs?: number;
  /** The maximum delay between attempts, in milliseconds. The default is 3,000. */
  maxDelayMs?: number;
}

/** The options of `Agent.retry`. */
export interface RetryPolicy extends RetryOptions {
  shouldRetry?: (error: unknown, nextAttempt: number) => boolean;
}

export function withDefaults({
  maxAttempts = 3,
  baseDelayMs = 100,
  maxDelayMs = 3_000,
}: RetryOptions): Required<RetryOptions> {
  if (!Number.isInteger(maxAttempts) || maxAttempts < 1) {
    throw new RangeError("`maxAttempts` must be a positive integer");
  }
  if (![baseDelayMs, maxDelayMs].every((ms) => Number.isFinite(ms) && ms >= 0)) {
    throw new RangeError("`baseDelayMs` and `maxDelayMs` must each be a number of milliseconds that is 0 or more");
  }
  return { maxAttempts, baseDelayMs: Math.round(baseDelayMs), maxDelayMs: Math.round(maxDelayMs) };
}

export async function retry<T>(
  work: (attempt: number) => T | Promise<T>,
  policy: RetryPolicy,
  signal?: AbortSignal,
): Promise<T> {
  checkOptionNames("retry()", policy, [...RETRY_OPTION_NAMES, "shouldRetry"]);
  const { maxAttempts, baseDelayMs, maxDelayMs } = withDefaults(policy);
  for (let attempt = 1; ; attempt += 1) {
    try {
      return await work(attempt);
    } catch (error) {
      if (attempt >= maxAttempts || (policy.shouldRetry && !policy.shouldRetry(error, attempt + 1))) throw error;
      await sleep(Math.min(maxDelayMs, baseDelayMs * 2 ** attempt) * (0.5 + Math.random() / 2), undefined, { signal });
    }
  }
}
