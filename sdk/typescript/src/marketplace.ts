// The tasks and notices of the agent whose key the host has.

import { checkSize, opaqueJson } from "./encoding.js";
import type { Frame, TaskRecord } from "./frames.js";
import type { Instance } from "./instance.js";
import type { Reply } from "./reply.js";

const CHUNK_BYTES_MAX = 64 * 1024;

export interface ChunkOptions {
  kind?: "chat" | "artifact";
  metadata?: Record<string, unknown>;
}

/** What a generator yields. */
export type TaskChunk = string | ({ content: string } & ChunkOptions);

export interface Task<Input = unknown> extends TaskRecord<Input> {
  /** A host was lost with this task. What that one sent is still in the stream. */
  again: boolean;
  /** Aborted when the task is cancelled, or goes on at another host. */
  signal: AbortSignal;
  /** Adds a chunk to the task's stream. Resolves when there is room for more. */
  send: (content: string, options?: ChunkOptions) => Promise<void>;
}

function sendChunk(reply: Reply, content: string, { kind, metadata }: ChunkOptions = {}): Promise<void> {
  if (typeof content !== "string") throw new TypeError("The content of a chunk is a string");
  const value = { content: checkSize("The chunk", content, CHUNK_BYTES_MAX), kind, metadata };
  reply.partValue(value);
  return reply.pace(Buffer.byteLength(JSON.stringify(value)));
}

type Chunks = AsyncIterable<TaskChunk, unknown>;

const isChunks = (value: unknown): value is Chunks => typeof value === "object" && value !== null && Symbol.asyncIterator in value;

/** Not `for await`, which drops what a generator returns. */
async function sendAll(chunks: Chunks, task: Task): Promise<unknown> {
  const iterator = chunks[Symbol.asyncIterator]();
  try {
    for (;;) {
      task.signal.throwIfAborted();
      const { done, value } = await iterator.next();
      if (done) return value;
      await (typeof value === "string" ? task.send(value) : task.send(value.content, value));
    }
  } finally {
    await iterator.return?.();
  }
}

export async function handleTask({ task: record, again = false }: Frame<"task">, reply: Reply, instance: Instance): Promise<void> {
  if (!instance.agent.onTask) throw new Error("This agent takes no tasks");
  const task: Task = { ...record, again, signal: reply.signal, send: (content, options) => sendChunk(reply, content, options) };
  try {
    const result = await instance.agent.onTask(task);
    const output = isChunks(result) ? await sendAll(result, task) : result;
    if (output !== undefined) opaqueJson("The output", output);
    reply.done({ value: output });
  } catch (error) {
    if (reply.isOpen) await instance.report(error);
    throw error;
  }
}

export async function handleNotice({ event, payload }: Frame<"notice">, instance: Instance): Promise<void> {
  // A message that no code has seen must not count as acknowledged.
  if (!instance.agent.onNotice && event === "new_message") throw new Error("This agent takes no messages");
  try {
    await instance.agent.onNotice?.(event, payload);
  } catch (error) {
    await instance.report(error);
    throw error;
  }
}
