// Restores a step's error from a summary, which has the error's simple fields and the name of its class.
//
// The format number does not tell whether `state.thrown` has more than a summary. Format 1 began with only summaries,
// and a step that runs again stores a full copy in its old record.

import type { Fields } from "../client/values.js";
import { type ClassFinder, knownClassLists, nameOf, restoreClass } from "../worker/replay/error-classes.js";

/** A summary does not name the base classes, so only the class's own name can be compared. */
const findByName: ClassFinder = (names, Class) => names.indexOf(nameOf(Class.prototype));

export function restoreSummary({ class: className = "Error", ...fields }: Fields): Error {
  const error = Object.assign(new Error(), fields);
  const name = String(className);
  if (name === "Error") return error;

  const names = knownClassLists().findLast(([first]) => first === name || first === `$${name}`);
  restoreClass(error, names ?? [name], undefined, findByName);
  return error;
}
