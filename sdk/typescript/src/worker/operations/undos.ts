// Implements the `undo` option of a step. The undo is registered with the server before the step's function runs. If
// the task ends unsuccessfully, the server submits the undo as a cleanup task, whose handler reads `task.undoing`.

import { MusterError, Unavailable } from "../../client/errors.js";
import { pathOf } from "../../client/http/api.js";
import { splitTarget, type TaskType } from "../../client/typed/task-type.js";
import { isFields, type Json, type TaskView } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { libraryFatal } from "../errors.js";
import { decodeResult, type EncodedResult } from "../replay/encoding.js";
import { isForeign } from "../replay/foreign-records.js";
import type { Scope } from "../replay/scope.js";

/** How long a task sleeps if the server could not be reached to register an undo. */
const OUTAGE_SLEEP_MS = 5_000;

/** Describes the step that an undo task must reverse. The handler of the undo reads it from `task.undoing`. */
export interface Undoing<Result = Json> {
  /** The name of the step. */
  step: string;
  /** The idempotency key of the step, which `task.idempotencyKey()` returned inside the step. */
  key: string;
  /** True if the step returned a result. If the value is false, the step may or may not have had its effect. */
  finished: boolean;
  /** The result of the step. It is undefined if the step did not finish. */
  result: Result | undefined;
}

/** Gives Python's tuples, and its dicts with number keys, their JSON form. The other tagged values have none. */
function foreignResult({ result, state }: EncodedResult): unknown {
  if (!state?.tagged) return result;
  return JSON.parse(JSON.stringify(result), (_, item: unknown) => {
    if (!isFields(item) || !Array.isArray(item.value)) return item;
    if (item.$muster === "tuple") return item.value as unknown[];
    if (item.$muster !== "dict") return item;

    const entries = item.value as [string, unknown][];
    return entries.some(([key]) => typeof key === "object" && key !== null) ? item : Object.fromEntries(entries);
  });
}

/** @internal */
export function undoingOf({ outcome }: TaskView): Undoing | null {
  if (!outcome?.undoing) return null;
  const { step, key, finished } = outcome.undoing;
  const encoded = outcome.undoing as EncodedResult;
  const { state = {} } = encoded;
  const result = isForeign(state) ? foreignResult(encoded) : decodeResult({ result: encoded.result, state });
  return { step, key, finished, result: finished ? result : undefined };
}

/**
 * Returns the capability that a step's `undo` option names.
 * @internal
 */
export function undoCapability(step: string, undo: string | TaskType): string {
  const [capability] = splitTarget(undo);
  if (typeof capability === "string" && capability) return capability;
  throw libraryFatal(`step "${step}": \`undo\` must be a task type or the name of a capability, such as "refund"`);
}

function registrationError(step: string, error: Error): Error {
  if (!(error instanceof MusterError)) return error;
  return new MusterError(`the undo of step '${step}' was not registered: ${error.message}`, error.code, { step });
}

/**
 * Registers a step's undo. If that fails, the attempt ends. The handler must not see the error, because it would
 * conclude that the step had failed.
 * @internal
 */
export async function registerUndo(attempt: Attempt, scope: Scope, capability: string, key: string): Promise<void> {
  const path = `${pathOf("tasks", attempt.task.id)}/undos`;
  const body = { attempt: attempt.claim.attempt, step: scope.key, key, capability };

  try {
    await attempt.withClaim(() => attempt.api.request("POST", path, body));
  } catch (error) {
    if (error instanceof Unavailable) attempt.parkFor(OUTAGE_SLEEP_MS);
    else attempt.failWith(registrationError(scope.label, error as Error));
  }
  attempt.throwIfEnded(scope);
}
