// The clock that sleeps and step records use.

/** How far a test has moved the clock. */
export const clockOffset = { ms: 0 };

export const now = (): number => Date.now() + clockOffset.ms;

/**
 * The local clock is corrected only if it is at least this far behind the server's clock. A smaller difference may not
 * be real: the server's time is taken from the task's `updated_at`, which can be a few milliseconds too high.
 */
const SKEW_MS_MIN = 20;

/**
 * Returns a clock that is not behind the server's. The worker computes a deadline from its own clock, but the server
 * timestamps the events. If the worker's clock were behind, the deadline would be too early, and an event that arrived
 * in time could seem late.
 */
export function serverClock(claimedAt: unknown): () => number {
  const behindMs = Date.parse(String(claimedAt)) - now();
  return behindMs >= SKEW_MS_MIN ? () => now() + behindMs : now;
}
