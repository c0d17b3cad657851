// Tells the developer when a replay relies on the order of steps that have the same name.
//
// If a loop's items come in another order in a replay, its steps get each other's records. A loop with a fixed order
// looks the same to the library and is correct. The notice therefore goes only to the worker's log, once for each name.

import { type Attempt, warn } from "../attempt/attempt.js";
import type { Scope } from "../replay/scope.js";

/** A handler may build names from its input, so only this many are reported. */
const LOGGED_NAMES_MAX = 100;

const loggedNames = new Set<string>();

/** Call this when a step of the handler has begun. */
export function logIfOrderMatters(attempt: Attempt, { operation, matchGroup, label }: Scope): void {
  if (operation.recognition !== "step" || !matchGroup?.matcher.reliesOnOrder(operation.digest ?? "")) return;
  if (loggedNames.has(label) || loggedNames.size >= LOGGED_NAMES_MAX) return;

  loggedNames.add(label);
  warn(
    `task ${attempt.task.id}: A replay has matched the steps named '${label}' to their records by position, because ` +
      "no ids or arguments tell them apart. If their order can change between runs, they get each other's results. " +
      "Pass each step its item as an argument, or give it an id. This is logged only once.",
  );
}
