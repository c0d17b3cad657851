// The kinds of violation that are known and not yet fixed. The sample skips them, and the long run fails on them.

export const OPEN_VIOLATIONS = new Set([
  "G1 a second retry started a second line of work",
  "G2 a failure that the handler had acted on became a success",
  "G2 a kept step follows an outcome that has changed",
  "G3 a post was refused",
  "G3 an event did not reach a continued child",
  "G3 retention ended open work",
  "G4 a later branch won a race",
  "G4 an event that came after its timeout was received",
  "G5 a retry never started",
  "G5 a task expired during a descendant's long wait",
  "G6 a schedule ran beside the retry of its last run",
  "G6 a steering turn has no budget",
  "G6 a steering turn has the claims of another token",
  "G6 a steering turn lost its tags",
  "G9 an older version got a task that a newer one had continued",
  "G10 a bad value failed a task whose handler catches errors",
]);
