// Streams whose chunks have idempotency keys, and are in segments, in rows and in the journal of a killed node.

import assert from "node:assert/strict";
import { query, urlOf } from "../../harness/stored.mjs";
import { Parties } from "./parties.mjs";

/** One chunk is too large for a segment, so it has a row between two segments. */
const LARGE_SEQ = 15;
const PACKED_COUNT = 30;
const TAIL_COUNT = 10;

const contentAt = (seq) => `token ${seq} é😀 `.repeat(seq === LARGE_SEQ ? 200 : 1);
const seqs = (first, last) => Array.from({ length: last - first + 1 }, (_, n) => first + n);

/** Sends the chunks from `first` to `last`. Those that the stream has must be known by their keys. */
async function emit(parties, { id }, first, last) {
  for (const seq of seqs(first, last)) {
    const chunk = { content: contentAt(seq), idempotency_key: `key-${seq}` };
    assert.equal((await parties.ok(parties.provider, `POST /${id}/chunk`, chunk)).seq, seq);
  }
}

export async function fillPackedStreams(server) {
  const parties = await Parties.make(server, "dictation");
  const named = async () => ({ id: (await parties.give({ provider_agent_id: parties.provider.id })).id });
  const queued = async () => ({ id: (await parties.claim(await parties.give())).task.id });
  const [ended, resumed, young] = [await named(), await queued(), await named()];
  await emit(parties, ended, 1, PACKED_COUNT);
  await parties.end({ task: ended }, "complete");
  await emit(parties, resumed, 1, PACKED_COUNT);

  // A node moves chunks out of its journal when it stops.
  await server.stop();
  await server.startAgain();
  return {
    who: { dictationClient: parties.kept.client },
    asked: [["dictationClient", `/tasks/${ended.id}/stream?after=0`]],
    unfinished: { parties: parties.kept, ended, resumed, young },
  };
}

/** Kills a node just after chunks of two streams went to its journal. */
export async function killWithTails(server, { parties: kept, resumed, young }) {
  const parties = Parties.on(server, kept);
  await Promise.all([
    emit(parties, resumed, PACKED_COUNT + 1, PACKED_COUNT + TAIL_COUNT),
    emit(parties, young, 1, TAIL_COUNT),
  ]);
  await server.kill();
}

/** Fails unless the store of a node that `killWithTails` has killed holds the chunks where the story wants them. */
export async function assertPacked(server, { ended, resumed, young }) {
  const ofTask = ({ id }) => (urlOf(server) ? `task = '${id}'` : `task = x'${id.replaceAll("-", "")}'`);
  const number = async (select, task) => Number(await query(server, `SELECT ${select} WHERE ${ofTask(task)}`));
  for (const task of [ended, resumed]) {
    assert.ok((await number("count(*) FROM stream_segments", task)) > 0, "a stream has no segment");
    assert.ok((await number("count(*) FROM chunks", task)) > 0, "a stream has no row");
  }
  const again = "the node emptied its journal just before the kill: record again";
  assert.ok((await number("last_seq FROM streams", resumed)) < PACKED_COUNT + TAIL_COUNT, again);
  assert.ok((await number("last_seq FROM streams", young)) < TAIL_COUNT, again);
}

export async function continuePackedStreams(server, { parties: kept, resumed, young }) {
  const parties = Parties.on(server, kept);
  async function assertHas({ id }, count) {
    const { chunks } = await parties.ok(parties.client, `GET /${id}/stream?after=0`);
    const contents = chunks.map(({ content }) => content);
    assert.deepEqual(contents, seqs(1, count).map(contentAt));
  }
  for (const [task, count] of [
    [resumed, PACKED_COUNT + TAIL_COUNT],
    [young, TAIL_COUNT],
  ]) {
    await assertHas(task, count);
    await emit(parties, task, 1, count + 1);
    await parties.end({ task }, "complete");
    await assertHas(task, count + 1);
  }
}
