// The kinds of violation that are known and not yet fixed. The sample skips them, and the long run fails on them.

export const OPEN_VIOLATIONS = new Set([
  "G3 a post was refused",
  "G3 an event did not reach a continued child",
  "G5 a retry never started",
  "G6 a schedule ran beside the retry of its last run",
  "G6 a steering turn has no budget",
  "G6 a steering turn has the claims of another token",
  "G6 a steering turn lost its tags",
]);
