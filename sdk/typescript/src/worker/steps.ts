// Runs a function once, and replays its result or its error.

import * as clientErrors from "../client/errors.js";
import type { Fields } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { checkedJson, ChildFailed, Fatal, Retry } from "./errors.js";

/** By name. A class of the application is known only where a step has thrown it before. */
const errorPrototypes = new Map<unknown, object>(
  [TypeError, RangeError, SyntaxError, Fatal, Retry, ChildFailed, ...Object.values(clientErrors)].map(
    ({ name, prototype }) => [name, prototype],
  ),
);

export function runStep(attempt: Attempt, name: string, work: () => unknown): Promise<unknown> {
  const { replay } = attempt;
  return attempt.operation(`step:${name}`, async (scope, entry) => {
    let value: unknown;
    try {
      if (entry?.error) throw restore(entry.error);
      if (entry) return structuredClone(entry.value);
      value = checkedJson(`the result of step "${name}"`, await work());
      replay.checkOutput(scope);
    } catch (error) {
      attempt.throwIfEnded();
      replay.noteFailure(scope, entry ?? { error: record(error) }, error);
      throw error;
    }
    await attempt.commit(scope, { value });
    return structuredClone(value);
  });
}

function record(thrown: unknown): Fields {
  const error = thrown instanceof Error ? thrown : new Error(String(thrown));
  errorPrototypes.set(error.constructor.name, Object.getPrototypeOf(error) as object);
  const simple = Object.entries(error).filter(([, value]) => ["string", "number", "boolean"].includes(typeof value));
  return { ...Object.fromEntries(simple), class: error.constructor.name, name: error.name, message: error.message };
}

function restore({ class: name, ...fields }: Fields): Error {
  return Object.setPrototypeOf(
    Object.assign(new Error(), fields),
    errorPrototypes.get(name) ?? Error.prototype,
  ) as Error;
}
