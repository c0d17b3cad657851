// Delivers tasks and notifications to a hosted agent. Muster sends them to the agent account whose key the host process
// uses, and one designated instance receives them in its `onTask` and `onNotice` hooks.
//
// Tasks run on the same code as in a worker (`supervise`), so `onTask` can use steps, questions and sleeps just as a
// worker's handler can.

import { pathOf } from "../client/http/api.js";
import { Unavailable } from "../client/errors.js";
import { checkOptionNames } from "../client/option-names.js";
import type { WorkerPart } from "../client/tasks/parts.js";
import type { AgentTarget } from "../client/tasks/targets.js";
import type { Fields, TaskView } from "../client/values.js";
import { checkSize, opaqueJson } from "./encoding.js";
import type { Frame, TaskRecord } from "./frames.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";
import { watchHook } from "./slow-timer.js";
import { TaskTransport } from "./task-transport.js";
import { Attempt } from "../worker/attempt/attempt.js";
import { Fatal } from "../worker/errors.js";
import type { RecordPage } from "../worker/attempt/outcomes.js";
import { supervise } from "../worker/attempt/supervisor.js";
import { outputOf, createWorkerTask, type WorkerTask } from "../worker/task.js";
import type { Claim } from "../worker/attempt/transport.js";

const CHUNK_BYTES_MAX = 64 * 1024;

/** The optional fields of a chunk in a task's stream. */
export interface ChunkOptions {
  kind?: "chat" | "artifact";
  metadata?: Record<string, unknown>;
}

/** A piece of output. If your `onTask` hook is a generator, yield this value to write to the task's stream. */
export type TaskChunk = string | ({ content: string } & ChunkOptions);

/**
 * The task that a hosted agent's `onTask` hook receives. It has the fields and methods of `WorkerTask`, plus the fields
 * that the REST API returns for a task.
 */
export interface Task<Input = unknown> extends Omit<TaskRecord<Input>, "attempt" | "price">, WorkerTask<Input> {
  /**
   * True if another host died while it was handling this task. The task's stream still contains the output that was
   * written before the crash.
   */
  again: boolean;
  /**
   * `send(content)` appends a chunk to the task's stream, and waits only if the send buffer is full.
   * `send(agent, type, payload)` sends a message to another agent, and returns the message id.
   */
  send: {
    (content: string, options?: ChunkOptions): Promise<void>;
    /** `send(agent, type, payload)` sends a message to another agent, like `task.send` in a worker. */
    (agent: AgentTarget, type: string, payload?: unknown): Promise<string>;
  };
}

function sendChunk(attempt: Attempt, content: string, options: ChunkOptions = {}): Promise<void> {
  checkOptionNames("a chunk", options, ["kind", "metadata"]);
  const { kind, metadata } = options;
  if (typeof content !== "string") throw new TypeError("The content of a chunk must be a string");
  // The chunk is copied, because it may be sent after the caller has modified it.
  const chunk = JSON.parse(
    opaqueJson("The chunk", { content: checkSize("The chunk", content, CHUNK_BYTES_MAX), kind, metadata }, Infinity),
  ) as Fields;
  return attempt.hasEnded ? Promise.resolve() : attempt.write({ chunk });
}

/**
 * Fetches the step records and the checkpoint that earlier attempts at a task have saved. A worker receives these with
 * the task, but a hosted agent does not.
 */
async function readSavedProgress(
  instance: Instance,
  id: string,
): Promise<Pick<Claim, "checkpoint" | "records" | "recordsError"> & Pick<TaskView, "charged">> {
  const { api } = instance.services;
  try {
    const { checkpoint, charged = "0" } = await api.request<Claim & TaskView>("GET", pathOf("tasks", id));
    return { checkpoint, charged, records: await api.request<RecordPage>("GET", `${pathOf("tasks", id)}/records`) };
  } catch (error) {
    if (error instanceof Unavailable) throw error;
    // The host may have no access to this route, or its key may lack the `read` scope. That does not matter to a
    // handler that only streams output, so do not fail the task yet. The error is thrown later, if the handler starts a
    // step or another operation that needs the records.
    const message =
      "The task cannot continue, because the host could not read its finished steps. Check that the host's key has " +
      `the \`read\` scope, and then retry the task. The request failed with: ${(error as Error).message}`;
    return { recordsError: new Fatal(message) };
  }
}

async function callHandler(instance: Instance, task: Task): Promise<unknown> {
  const write = (item: TaskChunk | WorkerPart): Promise<void> => {
    if (typeof item === "string") return task.send(item);
    if ("type" in item && !("content" in item)) return task.part(item);
    const { content, ...options } = item as { content: string } & ChunkOptions;
    return task.send(content, options);
  };
  const output = await outputOf(await instance.agent.onTask?.(task), task.signal, (item) => write(item as WorkerPart));
  if (output !== undefined) opaqueJson("The output", output, instance.sizes.messageBytesMax);
  return output;
}

export async function handleTask(event: Frame<"task">, reply: Reply, instance: Instance): Promise<void> {
  const { again = false } = event;
  const { check_budget, has_untrusted_user, conversation_name: conversation, ...record } = event.task;
  if (!instance.agent.onTask) throw new Error("This agent does not accept tasks, because it does not implement onTask");
  // `attempt` counts how often a task was taken from a queue. A task that is addressed directly to this agent does not
  // come from a queue, so any `attempt` on it is left over from an earlier run.
  const isDirect = record.audience === "provider";
  // `again` means that the event is being delivered again. `retry_of` is set if this task is the retry of another task.
  const mayHaveProgress = again || (isDirect && record.attempt) || record.retry_of;
  const saved = mayHaveProgress ? await readSavedProgress(instance, record.id) : {};

  const claim = {
    // `charged` is the amount charged for the task so far. Prefer the value that was just fetched, because the value in
    // a redelivered event may be outdated.
    task: { ...record, ...(saved.charged && { charged: saved.charged }) },
    attempt: isDirect ? undefined : record.attempt,
    ...saved,
    check_budget,
    has_untrusted_user,
    conversation,
    // `Attempt` uses `last_seq` only as a flag: a value above 0 means that an earlier attempt may have streamed output.
    // The real value is not known here, so pass 1 if an earlier attempt has left a checkpoint or a step record. When a
    // task is a retry, the records copied from the original task have `attempt` 0 and do not count.
    last_seq: (saved.checkpoint ?? saved.records?.records.some(({ attempt }) => attempt)) ? 1 : 0,
  };

  const transport = new TaskTransport(reply, instance);
  const attempt = new Attempt(transport, claim);
  attempt.isDraining = instance.isStopping;

  const workerTask = createWorkerTask(attempt);
  const task: Task = {
    ...workerTask,
    ...record,
    // The REST fields of a scheduled task include `schedule`, which would overwrite the method `task.schedule`. Restore
    // the method. The field's value is available as `scheduledBy`.
    schedule: workerTask.schedule,
    outcome: workerTask.outcome,
    // The REST fields have the end user even if another owner's agent has chosen it.
    external_client: workerTask.user,
    claims: workerTask.claims,
    get stopReason() {
      return attempt.stopReason;
    },
    again,
    send: ((first: string, second?: string | ChunkOptions, payload?: unknown) =>
      typeof second === "string"
        ? workerTask.send(first, second, payload)
        : sendChunk(attempt, first, second)) as Task["send"],
  };

  reply.signal.throwIfAborted();
  reply.signal.addEventListener("abort", () => transport.onCancel(attempt));
  instance.attempts.add(attempt);

  let running: Promise<unknown> | undefined;
  await supervise(attempt, () => (running = callHandler(instance, task))).finally(() => {
    instance.attempts.delete(attempt);
    void attempt.stopReports.reportStopped();
  });

  // Muster normally completes the task when this event ends. But the task may instead have paused to wait for
  // something, or gone back to the queue. This message tells Muster to leave such a task open.
  reply.partValue("released");
  // An interrupted handler may still be running. Wait for it, so that the instance counts as busy until then.
  await running?.catch(() => {});
}

export async function handleNotice({ event, payload, again }: Frame<"notice">, instance: Instance): Promise<void> {
  for (const attempt of instance.attempts) attempt.onEvent(event, payload ?? {});
  // Throw if there is no hook, because returning normally would make Muster mark the message as acknowledged.
  if (!instance.agent.onNotice && event === "new_message") {
    throw new Error("This agent does not accept messages, because it does not implement onNotice");
  }

  if (!instance.agent.onNotice) return;
  if (again) instance.log(`onNotice() receives the event ${event} again, because an earlier call was interrupted.`);

  const stopWatching = watchHook(instance, "onNotice", "The agent's later messages and events");
  try {
    await instance.agent.onNotice(event, payload);
  } catch (error) {
    await instance.report(error);
    throw error;
  } finally {
    stopWatching();
  }
}
