// Merges a stream's chunks into complete parts, as the server does for a history.
//
// A part is one item of a task's output, such as text or a tool call. A chunk is a streamed fragment of a part, and
// `seq` is the chunk's sequence number. When a worker runs the task again, the stream restarts, and the unfinished
// output of the previous run is discarded.

import { type Fields, isFields, type Part } from "../client/values.js";

export interface Chunk {
  seq: number;
  content: string;
  part?: Part;
  /** If true, the chunks after `keep_seq` are retracted. */
  restart?: boolean;
  keep_seq?: number;
}

/** Merges two values. Objects are merged field by field, up to `levels` levels deep. Otherwise the later value wins. */
function merged(earlier: unknown, later: unknown, levels: number): unknown {
  if (levels === 0 || !isFields(earlier) || !isFields(later)) return later;
  const fields = Object.entries(later).map(([name, value]) => [name, merged(earlier[name], value, levels - 1)]);
  return { ...earlier, ...(Object.fromEntries(fields) as Fields) };
}

function extended(earlier: Part, later: Part): Part {
  const combined: Fields = { ...earlier, ...later, seq: earlier.seq };
  for (const name of ["text", "arguments"] as const) {
    if (later[name] !== undefined) combined[name] = (earlier[name] ?? "") + later[name];
  }
  if (later.extra) combined.extra = merged(earlier.extra, later.extra, 2);
  return combined as Part;
}

export class PartMerger {
  /** A part that grows is replaced with a new object, so that React components can detect the change. */
  parts: Part[] = [];
  lastSeq = 0;
  /** The unmerged pieces, from which the parts are rebuilt after a restart. */
  #pieces: Part[] = [];
  /** The index of the newest part with each type and id. */
  readonly #indexes = new Map<string, number>();

  add({ seq, content, part, restart, keep_seq = 0 }: Chunk): void {
    if (seq <= this.lastSeq) return;
    this.lastSeq = seq;
    if (restart) this.#restart(keep_seq);

    const piece = { type: "text", ...part, seq } as Part;
    if (piece.type === "text") piece.text = content;
    const isEmpty = !part && content === "";
    if (isEmpty || (piece.type === "data" && piece.transient)) return;
    this.#pieces.push(piece);
    this.#insert(piece);
  }

  #restart(keepSeq: number): void {
    // Parts of type `wait` (open questions) and `answer` come from the server, and are never retracted.
    this.#pieces = this.#pieces.filter(({ seq = 0, type }) => seq <= keepSeq || type === "wait" || type === "answer");
    this.parts = [];
    this.#indexes.clear();
    for (const piece of this.#pieces) this.#insert(piece);
  }

  #insert(piece: Part): void {
    const { type, id, name, parent } = piece;
    const identity = id === undefined ? undefined : JSON.stringify([type, id, type === "data" && name]);

    const last = this.parts.at(-1);
    const continuesLast = (type === "text" || type === "reasoning") && last?.type === type && last.parent === parent;
    const continuedIndex = continuesLast ? this.parts.length - 1 : undefined;
    const index = identity === undefined ? continuedIndex : this.#indexes.get(identity);

    const earlier = index === undefined ? undefined : this.parts[index];
    if (index !== undefined && earlier && !earlier.done) {
      this.parts[index] = extended(earlier, piece);
      return;
    }
    if (identity !== undefined) this.#indexes.set(identity, this.parts.length);
    this.parts.push(piece);
  }
}
