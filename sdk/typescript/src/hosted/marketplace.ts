// Delivers tasks and notifications to a hosted agent. Muster sends them to the agent account whose key the host process
// uses, and one designated instance receives them in its `onTask` and `onNotice` hooks.
//
// Tasks run on the same code as in a worker (`supervise`), so `onTask` can use steps, questions and sleeps just as a
// worker's handler can.

import { checkOptionNames } from "../client/option-names.js";
import type { WorkerPart } from "../client/tasks/parts.js";
import type { AgentTarget } from "../client/tasks/targets.js";
import type { Fields } from "../client/values.js";
import { checkSize, opaqueJson } from "./encoding.js";
import type { Frame, TaskRecord } from "./frames.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";
import { watchHook } from "./slow-timer.js";
import { TaskTransport } from "./task-transport.js";
import { Attempt } from "../worker/attempt/attempt.js";
import { reasonOfRevocation } from "../worker/attempt/stop-reason.js";
import { supervise } from "../worker/attempt/supervisor.js";
import { outputOf, createWorkerTask, type WorkerTask } from "../worker/task.js";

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
  /** True in every attempt but the first, for example after a wait, or after another host has died. */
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

export function handleTask(event: Frame<"task">, reply: Reply, instance: Instance): Promise<void> {
  if (!instance.agent.onTask) throw new Error("This agent does not accept tasks, because it does not implement onTask");
  reply.signal.throwIfAborted();

  const { check_budget, has_untrusted_user, conversation_name: conversation, claim: replay, ...record } = event.task;
  const claim = { ...replay, task: record, attempt: record.attempt, check_budget, has_untrusted_user, conversation };
  const transport = new TaskTransport(reply, instance);
  const kept = instance.keptAttempts.get(record.id);
  instance.keptAttempts.delete(record.id);

  if (kept && !kept.isLost && claim.is_kept) {
    kept.transport = transport;
    kept.takeClaim(claim);
    kept.changed.notify();
    return transport.serve(kept);
  }

  kept?.interrupt("lost", { isLost: true });
  const attempt = new Attempt(transport, claim);
  attempt.isDraining = instance.isStopping;
  void instance.track(runAttempt(instance, attempt, createTask(attempt, record, event.again ?? false)));
  return transport.serve(attempt);
}

/** Runs an attempt to its end. If the host keeps the task while it is parked, that takes several events. */
async function runAttempt(instance: Instance, attempt: Attempt, task: Task): Promise<void> {
  let running: Promise<unknown> | undefined;
  instance.attempts.add(attempt);
  await supervise(attempt, () => (running = callHandler(instance, task))).then(
    () => (attempt.transport as TaskTransport).endEvent(),
    (error: unknown) => (attempt.transport as TaskTransport).failEvent(error),
  );

  instance.attempts.delete(attempt);
  if (instance.keptAttempts.get(task.id) === attempt) instance.keptAttempts.delete(task.id);
  void attempt.stopReports.reportStopped();
  // An interrupted handler may still be running. Wait for it, so that the instance counts as busy until then.
  await running?.catch(() => {});
}

function createTask(attempt: Attempt, record: TaskRecord, again: boolean): Task {
  const workerTask = createWorkerTask(attempt);
  return {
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
}

interface Revocation {
  task_id: string;
  attempt: number;
  reason?: string;
}

function dropKeptTask(instance: Instance, { task_id, attempt, reason }: Revocation): void {
  const kept = instance.keptAttempts.get(task_id);
  if (kept?.claim.attempt === attempt) kept.interrupt(reasonOfRevocation(reason), { isLost: true });
}

export async function handleNotice({ event, payload, again }: Frame<"notice">, instance: Instance): Promise<void> {
  if (event === "task.revoked") return dropKeptTask(instance, payload as Revocation);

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
