// Implements `task.defer`, which registers a cleanup task that the server submits when this task ends.
//
// For example, a handler that reserves a seat can defer a task that releases the seat. Registering and withdrawing a
// cleanup both run as steps, so that a replay does not repeat them.

import { pathOf } from "../../client/http/api.js";
import { taskRequest } from "../../client/tasks/submission.js";
import { splitTarget, type TaskType } from "../../client/typed/task-type.js";
import type { Fields, Json, TaskView } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkOptions } from "../attempt/new-mistakes.js";
import { digest } from "../replay/digests.js";
import { asRecorded } from "../replay/earlier-ids.js";
import { checkedJson } from "../replay/encoding.js";
import { awaitedLater, Interrupted, libraryFatal, throwFatalIfPermanent } from "../errors.js";
import type { Scope } from "../replay/scope.js";
import { idempotencyKey, operationOf, recordsNamed, runOnce, type StepOptions } from "./steps.js";

/** The options of `task.defer`. */
export interface DeferOptions {
  /** With `unsuccessful`, the cleanup runs only if the task fails or is cancelled. The default is `always`. */
  when?: "always" | "unsuccessful" | undefined;
}

/** A cleanup task that was registered with `task.defer`. */
export interface Cleanup {
  id: string;
  /** Prevents the cleanup from running. The call is recorded as a step, so a replay does not repeat it. */
  withdraw: () => Promise<void>;
}

/**
 * Describes how a task ended. A task can call `defer` to register a cleanup task. The handler of the cleanup task then
 * reads `task.outcome` to find out how the original task ended. If the original task's content was deleted, `output`
 * and `error` are null.
 */
export interface TaskOutcome {
  taskId: string;
  status: "completed" | "failed" | "cancelled";
  output: Json;
  error: Json;
}

/** @internal */
export function outcomeOf({ outcome }: TaskView): TaskOutcome | null {
  if (!outcome) return null;
  const { task_id, status, output = null, error = null } = outcome;
  return { taskId: task_id, status, output, error };
}

/** A request about a cleanup. */
interface CleanupRequest {
  route: string;
  fields: Fields;
  /**
   * Whether a recorded request inside this step must be sent again. The step's next try may create its resource again,
   * although an earlier try has withdrawn the cleanup.
   */
  needsRepeat: (enclosingStep: Scope, id: string) => boolean;
}

/** The server uses the step's key to decide whether the request also applies to a retry of the task. */
async function post(attempt: Attempt, { route, fields }: CleanupRequest, stepKey: string): Promise<string | null> {
  const path = `${pathOf("tasks", attempt.task.id)}/${route}`;
  const send = (): Promise<{ id?: string }> =>
    attempt.api.request("POST", path, { attempt: attempt.claim.attempt, step: stepKey, ...fields });
  const response = await attempt.withClaim(send).catch(throwFatalIfPermanent);
  if (!response) throw new Interrupted();
  return response.id ?? null;
}

/**
 * Sends a request in a step that starts even if a budget is spent or the worker is shutting down. The resource to clean
 * up already exists, so its cleanup must be registered.
 */
function requestInStep(attempt: Attempt, step: StepOptions, request: CleanupRequest): Promise<unknown> {
  async function onReplayed({ parent, key }: Scope, id: unknown): Promise<void> {
    if (parent?.parent && request.needsRepeat(parent, id as string) && !attempt.isCheck)
      await post(attempt, request, key);
  }

  async function recordAndPost(): Promise<string | null> {
    // Taking the key stores the record. So even after a crash, a replay notices a changed input.
    if (request.route === "cleanups") await idempotencyKey(attempt);
    return post(attempt, request, attempt.scope().key);
  }

  const operation = { ...operationOf(step, []), childTarget: request.fields.capability as string | undefined };
  const options = { ...step, isExemptFromBudget: true, onReplayed };
  return runOnce(attempt, operation, recordAndPost, options);
}

/** @internal */
export async function defer(
  attempt: Attempt,
  target: string | TaskType,
  rawInput: unknown,
  options: DeferOptions,
): Promise<Cleanup> {
  // Reject malformed options, such as a plain "unsuccessful" in place of the object. If they were ignored, the cleanup
  // would also run after the task completed, and would undo the task's work.
  const when = typeof options === "object" ? (options.when ?? "always") : undefined;
  if (when !== "always" && when !== "unsuccessful") {
    throw libraryFatal('the options of task.defer() must be { when: "always" } or { when: "unsuccessful" }');
  }

  checkOptions(attempt, "a cleanup", options, ["when"]);

  const [capability, type] = splitTarget(target);
  const request = taskRequest(capability, checkedJson("a cleanup's input", rawInput), {}, Boolean(type));
  const stepOf = (input: unknown): StepOptions => ({ name: `defer ${capability}`, id: digest([input, when]) });
  const hasRecord = (input: unknown): boolean => recordsNamed(attempt, operationOf(stepOf(input), []).name).length > 0;
  const input = asRecorded(attempt.task, request.input ?? null, hasRecord);

  const wasWithdrawn = ({ key }: Scope, id: string): boolean =>
    attempt.replay.records.withKeyPrefix(`${key}/step:withdraw ${capability}@${id}`).length > 0;
  const registration = { route: "cleanups", fields: { capability, input, when }, needsRepeat: wasWithdrawn };
  const id = (await requestInStep(attempt, { ...stepOf(input), reversesNothing: true }, registration)) as string;

  async function withdraw(): Promise<void> {
    const withdrawal = { route: "cleanups/withdraw", fields: { id }, needsRepeat: () => true };
    await requestInStep(attempt, { name: `withdraw ${capability}`, id }, withdrawal);
  }
  return { id, withdraw: () => awaitedLater(withdraw()) };
}
