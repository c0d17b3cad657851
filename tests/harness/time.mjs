// Durations and timestamps.

export const HOUR_MS = 3_600_000;
export const DAY_MS = 86_400_000;

/** A timestamp as the API writes it: UTC, with milliseconds. */
export const ISO = /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z$/;

export const daysAgo = (days) => new Date(Date.now() - days * DAY_MS).toISOString();

/** Runs `work`; gives [milliseconds, its result]. */
export const took = async (work) => {
  const begun = performance.now();
  const result = await work();
  return [performance.now() - begun, result];
};
