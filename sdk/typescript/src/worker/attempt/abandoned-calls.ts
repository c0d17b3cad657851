// Reports the calls that a handler has stopped waiting for, as it does with `Promise.race`.
//
// Unlike `task.race`, that does not cancel the child, which goes on and is paid for.

import { STARTED_CHILD_PREFIX } from "../replay/records.js";
import type { Attempt } from "./attempt.js";
import { childLeftRunning } from "./warnings.js";

/** Call this when the handler has returned. */
export function warnOfAbandonedCalls(attempt: Attempt): void {
  for (const { child, status, key, name } of attempt.replay.records.all()) {
    if (!child || status !== "waiting") continue;
    // A map may be left early on purpose, and a child of `task.start` is meant to keep running.
    if (key.includes("/map:") || key.startsWith(STARTED_CHILD_PREFIX)) continue;
    if (!attempt.outcomes.child(child)) attempt.warn(childLeftRunning(name));
  }
}
