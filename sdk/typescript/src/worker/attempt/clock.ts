// The clock that sleeps and step records use.

/** How far a test has moved the clock. */
export const clockOffset = { ms: 0 };

export const now = (): number => Date.now() + clockOffset.ms;

/** Smaller differences are ignored, because a task's `updated_at` can be a few milliseconds ahead of the server. */
const SKEW_MS_MIN = 20;

/**
 * Returns how far the server's clock is ahead of this one. Call it as soon as a claim has arrived. `leadMs` is how far
 * this machine is known to be ahead.
 *
 * The worker computes the end of a timeout, but the server timestamps the events. If their clocks differed, an event
 * could lose a race although it came in time.
 */
export function serverOffsetMs(claimedAt: unknown, leadMs = 0): number {
  // The claim left the server some time ago, so it proves only how far this machine is behind.
  const offsetMs = Math.max(Date.parse(String(claimedAt)) - now(), -leadMs);
  return Math.abs(offsetMs) >= SKEW_MS_MIN ? offsetMs : 0;
}
