// Reads streams from the store's rows, segments and journals, without any of the node's code.

import { inflateSync } from "node:zlib";

class Bytes {
  #at = 0;

  constructor(buffer) {
    this.buffer = buffer;
  }

  get hasMore() {
    return this.#at < this.buffer.length;
  }

  take(count) {
    return this.buffer.subarray(this.#at, (this.#at += count));
  }

  /** LEB128. */
  number() {
    const [byte] = this.take(1);
    return byte >= 128 ? byte - 128 + 128 * this.number() : byte;
  }

  /** A length of LZ4, which goes on in further bytes while it is full. */
  length(start, full = 15) {
    return start === full ? start + this.length(this.take(1)[0], 255) : start;
  }
}

function lz4(block, dictionary) {
  const out = [...dictionary];
  while (block.hasMore) {
    const [token] = block.take(1);
    for (const literal of block.take(block.length(token >> 4))) out.push(literal);
    if (!block.hasMore) break;
    const offset = block.take(2).readUInt16LE();
    for (let left = block.length(token & 15) + 4; left > 0; left -= 1) out.push(out.at(-offset) ?? 0);
  }
  return Buffer.from(out.slice(dictionary.length));
}

function chunksOf(task, firstSeq, plain) {
  const bytes = new Bytes(plain);
  return Array.from({ length: bytes.number() }, (_, index) => {
    const key = bytes.take(Math.max(0, bytes.number() - 1)).toString();
    return { task, seq: firstSeq + index, key, body: bytes.take(bytes.number()).toString() };
  });
}

/** All chunks in PostgreSQL. One that was compacted is listed twice while its journal exists. `query` gives rows of texts. */
export async function storedCopies(query) {
  // Journals first, so that a compaction meanwhile hides nothing.
  const records =
    await query(`SELECT task, encode(record, 'hex') FROM stream_journal_rows, unnest(tasks, records) x (task, record)
    WHERE length(record) > 1 ORDER BY journal, number`);
  const segments = await query("SELECT task, first_seq, encode(data, 'hex') FROM stream_segments");
  const rows = await query("SELECT task, seq, encode(body, 'hex') FROM chunks");
  const previous = new Map();
  const journaled = records.flatMap(([task, hex]) => {
    const record = new Bytes(Buffer.from(hex, "hex"));
    const [firstSeq] = [record.number(), record.number()];
    previous.set(task, lz4(record, previous.get(task) ?? []));
    return chunksOf(task, firstSeq, previous.get(task));
  });
  return [
    ...journaled,
    ...segments.flatMap(([task, firstSeq, hex]) =>
      chunksOf(task, Number(firstSeq), inflateSync(Buffer.from(hex, "hex"))),
    ),
    ...rows.map(([task, seq, hex]) => ({ task, seq: Number(seq), body: Buffer.from(hex, "hex").toString() })),
  ];
}

/** In the order of their seqs. Two different chunks under one seq are both listed. */
export async function storedChunks(query) {
  const distinct = new Map(
    (await storedCopies(query)).map((chunk) => [`${chunk.task} ${chunk.seq} ${chunk.body}`, chunk]),
  );
  return [...distinct.values()].sort((a, b) => a.seq - b.seq);
}
