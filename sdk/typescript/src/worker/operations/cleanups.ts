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
import { cleanupWithdrawn } from "../attempt/warnings.js";
import { digest } from "../replay/digests.js";
import { asRecorded } from "../replay/earlier-ids.js";
import { checkedJson } from "../replay/encoding.js";
import { awaitedLater, Fatal, Interrupted, throwFatalIfPermanent } from "../errors.js";
import { operationOf, recordsNamed, runOnce, type StepOptions } from "./steps.js";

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

/**
 * Runs a step that starts even if a budget is spent or the worker is shutting down. The resource to clean up already
 * exists, so its cleanup must be registered.
 */
async function cleanupStep<T>(attempt: Attempt, step: StepOptions, work: () => Promise<T>): Promise<T> {
  const request = (): Promise<T> => work().catch(throwFatalIfPermanent);
  return (await runOnce(attempt, operationOf(step, []), request, { isExemptFromBudget: true })) as T;
}

/**
 * Sends a request about a cleanup, with the key of the current step. The server uses the key to decide whether the
 * request also applies to a retry of the task.
 */
async function post(attempt: Attempt, route: string, fields: Fields): Promise<{ id: string }> {
  const body = { attempt: attempt.claim.attempt, step: attempt.scope().key, ...fields };
  const path = `${pathOf("tasks", attempt.task.id)}/${route}`;
  const response = await attempt.interruptIfClaimLost(attempt.api.request<{ id: string }>("POST", path, body));
  if (!response) throw new Interrupted();
  return response;
}

/**
 * Warns if a step defers a cleanup that the same step withdrew in an earlier try. The cleanup stays withdrawn, because
 * running it could undo work that was meant to stay. But the step may have acquired its resource a second time, and
 * nothing would then release that resource.
 */
async function warnIfWithdrawn(attempt: Attempt, capability: string, id: string): Promise<void> {
  const { key, parent } = attempt.scope();
  if (parent && attempt.replay.records.get(`${key}/step:withdraw ${capability}@${id}#1`)) {
    await attempt.warnBeforeEffect(cleanupWithdrawn(capability));
  }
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
    throw new Fatal('the options of task.defer() must be { when: "always" } or { when: "unsuccessful" }');
  }

  checkOptions(attempt, "a cleanup", options, ["when"]);

  const [capability, type] = splitTarget(target);
  const request = taskRequest(capability, checkedJson("a cleanup's input", rawInput), {}, Boolean(type));
  const stepOf = (input: unknown): StepOptions => ({ name: `defer ${capability}`, id: digest([input, when]) });
  const hasRecord = (input: unknown): boolean => recordsNamed(attempt, operationOf(stepOf(input), []).name).length > 0;
  const input = asRecorded(attempt.task, request.input ?? null, hasRecord);
  const step = stepOf(input);

  const id = await cleanupStep(
    attempt,
    step,
    async () => (await post(attempt, "cleanups", { capability, input, when })).id,
  );

  await warnIfWithdrawn(attempt, capability, id);

  const withdraw = async (): Promise<void> => {
    await cleanupStep(attempt, { name: `withdraw ${capability}`, id }, () =>
      post(attempt, "cleanups/withdraw", { id }).then(() => null),
    );
  };

  return { id, withdraw: () => awaitedLater(withdraw()) };
}
