// Chunks that a provider pushes on its channel.

import assert from "node:assert/strict";
import { push } from "../../harness/phoenix.mjs";
import { range } from "../../harness/streams.mjs";

export const emit = (channel, task, content, more = {}) =>
  push(channel, "task.stream_chunk", { task_id: task.id, content, ...more });

/** Pushes chunks first..last in order, some at a time; gives their seqs. */
export async function emitMany(channel, task, first, last, { atOnce = 64, content = (n) => `${n} ` } = {}) {
  const seqs = [];
  for (let from = first; from <= last; from += atOnce) {
    const replies = await Promise.all(
      range(from, Math.min(last, from + atOnce - 1)).map((n) => emit(channel, task, content(n))),
    );
    for (const reply of replies) assert.equal(reply.status, "ok", JSON.stringify(reply));
    seqs.push(...replies.map((reply) => reply.response.seq));
  }
  return seqs;
}
