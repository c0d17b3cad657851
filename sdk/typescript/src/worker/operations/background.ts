// Implements the steps that start work without waiting for it: background child tasks, schedules and instructions. An
// instruction is a message that starts a new task in a conversation, but is hidden from the end user. The step that
// sets a conversation's title is also here.
//
// Each request runs as a step, so that it is not sent again when the handler is replayed.

import { pathOf } from "../../client/http/api.js";
import { declare } from "../../client/tasks/declarations.js";
import { MusterError } from "../../client/errors.js";
import { inputIdentity } from "../../client/files/file-values.js";
import { TURN_OPTIONS, type TurnOptions } from "../../client/tasks/options.js";
import * as scheduleApi from "../../client/tasks/schedules.js";
import { ONLY_CALLS_STREAM, taskRequest, turnRequest } from "../../client/tasks/submission.js";
import { resolveTarget, type Target, withProviderId } from "../../client/tasks/targets.js";
import { splitTarget, type TaskType } from "../../client/typed/task-type.js";
import type { Fields } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkOptions } from "../attempt/new-mistakes.js";
import { type CallOptions, variantOf } from "./calls.js";
import { checkChildOptions } from "./child-options.js";
import { asRecorded } from "../replay/earlier-ids.js";
import type { Operation } from "../replay/scope.js";
import { digest } from "../replay/digests.js";
import { checkedJson } from "../replay/encoding.js";
import { libraryFatal, throwFatalIfPermanent } from "../errors.js";
import { ensureChild, ID_SUFFIX, recordedChild, type StartedChild } from "./started-children.js";
import { deliveryStep, idempotencyKey, libraryStep, operationOf, recordsNamed, runOnce } from "./steps.js";

const TITLE_CHARS_MAX = 200;

/** The options of `task.post`. */
export interface PostOptions extends TurnOptions {
  /**
   * The name of the conversation to post to, instead of the task's own conversation. Muster looks up the name among the
   * conversations of the task's end user.
   */
  conversation?: string | undefined;
}

const taskPath = ({ task }: Attempt): string => pathOf("tasks", task.id);

const schedulePath = (attempt: Attempt, name: string): string =>
  pathOf("schedules", name).replace("/api/v1", taskPath(attempt));

/** Whether the server rejected a request because the task is not in a conversation. Retrying cannot fix that. */
const lacksConversation = (error: unknown): boolean =>
  error instanceof MusterError && error.code === "invalid_payload" && error.details.field === "conversation";

export async function start(
  attempt: Attempt,
  callee: Target | TaskType,
  rawInput: unknown,
  { id: givenId, stream, ...rest }: CallOptions,
): Promise<string> {
  if (stream) throw libraryFatal(ONLY_CALLS_STREAM);

  // `recordedAs` is the name under which the target appears in the step's record.
  const { target, type, options, recordedAs } = resolveTarget(callee, rest);

  function operationFor({ id, input }: { id: string | undefined; input: unknown }): Operation {
    const stepId = `${id || digest(inputIdentity(input, options.files))}${ID_SUFFIX}`;
    const operation = operationOf({ name: `start ${recordedAs}`, id: stepId }, []);
    // Two children may run different capabilities of the same agent. A replay tells them apart by the hash in
    // `variant`.
    return id ? operation : { ...operation, variant: variantOf(recordedAs, options), childTarget: target };
  }

  const given = { id: givenId, input: checkedJson("a child's input", rawInput) };
  const hasRecord = (child: typeof given): boolean => recordsNamed(attempt, operationFor(child).name).length > 0;
  const recorded = asRecorded(attempt.task, given, hasRecord);
  checkChildOptions(attempt, "start", rest);
  const task = taskRequest(target, recorded.input, options, Boolean(type));

  async function create(): Promise<StartedChild> {
    checkedJson("a child's options", task);
    const key = await idempotencyKey(attempt);
    const request = { ...(await withProviderId(attempt.api, task).catch(throwFatalIfPermanent)), key };
    return { child: await ensureChild(attempt, request), request };
  }

  const { child, request } = (await runOnce(attempt, operationFor(recorded), create, {})) as StartedChild;

  // If this task is a retry, the step's recorded result names the child of the original task. Prefer the id of this
  // task's own child.
  return recordedChild(attempt, request) ?? child;
}

export async function post(
  attempt: Attempt,
  instruction: unknown,
  { target, conversation, ...options }: PostOptions & { target?: string | TaskType | undefined },
): Promise<void> {
  checkOptions(attempt, "task.post()", options, [...TURN_OPTIONS, "target", "conversation"]);
  const turn = turnRequest("instruction", checkedJson("an instruction", instruction), target, options);
  const query = conversation === undefined ? "" : `?conversation=${encodeURIComponent(conversation)}`;

  async function send(): Promise<void> {
    checkedJson("an instruction's options", turn);
    const key = options.key ?? (await idempotencyKey(attempt));
    try {
      await attempt.api.request("POST", `${taskPath(attempt)}/turns${query}`, { ...turn, key });
    } catch (error) {
      if (lacksConversation(error)) {
        throw libraryFatal("this task is not part of a conversation: pass `conversation` to specify where to post");
      }
      // An `idempotency_mismatch` means that an earlier attempt posted this instruction with different text, and died
      // before it recorded the step. The instruction has been posted, so ignore the error.
      if (!(error instanceof MusterError && error.code === "idempotency_mismatch") || options.key) throw error;
    }
  }

  await deliveryStep(attempt, { name: "post an instruction" }, send, [
    turn.instruction,
    splitTarget(target)[0],
    conversation,
  ]);
}

export async function setTitle(attempt: Attempt, rawInput: string): Promise<void> {
  // Truncate by code points, because the server measures the title's length that way.
  const title = Array.from(rawInput.trim()).slice(0, TITLE_CHARS_MAX).join("");

  async function patch(): Promise<void> {
    try {
      await attempt.api.request("PATCH", `${taskPath(attempt)}/conversation`, { title });
    } catch (error) {
      if (!lacksConversation(error)) throw error;
      throw libraryFatal(
        "this task is not part of a conversation: pass `conversation` when you submit this task or its root task",
      );
    }
  }

  await deliveryStep(attempt, { name: "set the title", reversesNothing: true }, patch, [title]);
}

export async function schedule(
  attempt: Attempt,
  name: string,
  target: string | TaskType,
  input: unknown,
  timing: scheduleApi.ScheduleTerms,
): Promise<unknown> {
  if ("user" in timing) {
    throw libraryFatal(
      "task.schedule() does not accept `user`, because the schedule always belongs to the task's end user",
    );
  }

  checkOptions(attempt, "a schedule", timing, scheduleApi.SCHEDULE_OPTIONS);
  const request: Fields = scheduleApi.scheduleRequest(target, checkedJson("a schedule's input", input), timing);
  const path = schedulePath(attempt, name);

  const put = (): Promise<unknown> => {
    checkedJson("a schedule", request);
    return declare(attempt.api, path, request);
  };
  return libraryStep(attempt, { name: `schedule ${name}` }, put, [request]);
}

export function schedules(attempt: Attempt): Promise<unknown> {
  const read = (): Promise<unknown> => scheduleApi.listSchedules(attempt.api, `${taskPath(attempt)}/schedules`);
  // With a fixed id, a replay matches these steps to their records simply in the order in which they start, even if
  // they run in parallel.
  return libraryStep(attempt, { name: "list schedules", id: "schedules", reversesNothing: true }, read, []);
}

export async function deleteSchedule(attempt: Attempt, name: string): Promise<unknown> {
  const path = schedulePath(attempt, name);
  return libraryStep(
    attempt,
    { name: `delete schedule ${name}` },
    () => scheduleApi.deleteSchedule(attempt.api, path),
    [name],
  );
}
