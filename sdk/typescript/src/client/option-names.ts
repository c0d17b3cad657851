// Rejects the options that a function does not know or cannot honour. The compiler cannot do that for JavaScript
// programs, or for an object that was built elsewhere.

import { RejectedOption } from "./errors.js";
import { isFields } from "./values.js";

/** An option that is forwarded to another library counts as misspelt if it is this close to one of Muster's. */
const FORWARDED_EDITS_MAX = 2;

const rejection = (name: string, message: string): RejectedOption =>
  new RejectedOption(message, "invalid_payload", { field: name });

/** Removes the differences between `timeZone` and `time_zone`. */
const lettersOf = (name: string): string => name.toLowerCase().replace(/[_-]/g, "");

/** Returns the Levenshtein distance. */
function distance(from: string, to: string): number {
  let row = Array.from({ length: to.length + 1 }, (_, column) => column);
  for (const [rowIndex, letter] of [...from].entries()) {
    const above = row;
    row = [rowIndex + 1];
    for (const [column, other] of [...to].entries()) {
      const replacing = Number(above[column]) + (letter === other ? 0 : 1);
      row.push(Math.min(replacing, Number(above[column + 1]) + 1, Number(row[column]) + 1));
    }
  }

  return Number(row.at(-1));
}

function nearestName(name: string, known: readonly string[], editsMax: number): string | undefined {
  const [nearest] = known
    .map((other) => ({ other, edits: distance(lettersOf(name), lettersOf(other)) }))
    .filter(({ edits }) => edits <= editsMax)
    .sort((a, b) => a.edits - b.edits);
  return nearest?.other;
}

/** An option whose value is `undefined` counts as omitted. */
function unknownNames(options: object, known: readonly string[]): string[] {
  return Object.entries(options).flatMap(([name, value]) => (value === undefined || known.includes(name) ? [] : name));
}

/** Throws `RejectedOption` for an unknown option. `subject` says what takes the options, such as "a step". */
export function checkOptionNames(subject: string, options: object | null | undefined, known: readonly string[]): void {
  const given: unknown = options ?? {};
  if (!isFields(given)) throw new RejectedOption(`The options of ${subject} must be an object.`, "invalid_payload");

  const [name] = unknownNames(given, known);
  if (name === undefined) return;

  const nearest = nearestName(name, known, name.length / 2);
  const advice = nearest ? `Did you mean "${nearest}"?` : `The options are ${[...new Set(known)].sort().join(", ")}.`;
  throw rejection(name, `"${name}" is not an option of ${subject}. ${advice}`);
}

/**
 * Like `checkOptionNames`, for a function that forwards other options to another library. That library's names depend
 * on its version, so only a name that resembles a known one is rejected.
 */
export function checkForwardedOptionNames(
  subject: string,
  options: object | null | undefined,
  known: readonly string[],
): void {
  for (const name of unknownNames(options ?? {}, known)) {
    const nearest = nearestName(name, known, FORWARDED_EDITS_MAX);
    if (nearest) throw rejection(name, `"${name}" is not an option of ${subject}. Did you mean "${nearest}"?`);
  }
}

/** Returns the error for a known option that cannot apply to a call. */
export const inapplicableOption = (name: string, reason: string): RejectedOption =>
  rejection(name, `The option \`${name}\` has no effect, because ${reason}. Remove it.`);
