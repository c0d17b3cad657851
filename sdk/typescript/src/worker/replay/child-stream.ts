// A call with `stream: true` copies its child task's output to the parent's stream. This module buffers the parts that
// have been read from the child but not copied yet. It does no I/O.
//
// If the child restarts, everything that it wrote after its last `step` part is removed from its stream (retracted).
// Output before that part is called final. A `seq` is the sequence number of a chunk in the child's stream.

import type { StreamEvent } from "../../client/tasks/task-handle.js";
import { isFields, type Part, textOf, type Turn } from "../../client/values.js";
import { digest, TextDigest } from "./digests.js";
import { type Fatal, libraryFatal } from "../errors.js";
import type { RecordState } from "./records.js";

const RELAYED_TYPES = new Set(["text", "reasoning", "tool_call", "tool_result", "file", "data", "task"]);

/**
 * Converts a part of the child's stream into the part to write to the parent's stream. Returns `undefined` if the part
 * is not to be copied.
 */
function relayedPart(child: string, part: Part): Part | undefined {
  if (!RELAYED_TYPES.has(part.type)) return undefined;
  if (part.type === "text" && part.parent === undefined) {
    return part.text ? { type: "text", text: part.text } : undefined;
  }
  const ids = (["id", "call", "parent"] as const).filter((field) => part[field] !== undefined);
  return { ...part, parent: child, ...Object.fromEntries(ids.map((field) => [field, `${child}:${part[field]}`])) };
}

export class ChildStream {
  hasEnded = false;
  /**
   * The sequence number of the child's last `step` part. The child can no longer retract the output before that part.
   */
  stepSeq = 0;
  /**
   * Set if the child has retracted parts that the parent had already copied. The value is a sequence number in the
   * child's stream. The parent's next attempt must read that far before it copies anything.
   */
  restartSeq: number | undefined;
  /** The child's output up to this sequence number is final in the parent's stream. */
  finalSeq: number;
  /** Whether the child has retracted even that output, which it does if a replay has written something else. */
  hasRetractedFinal = false;
  readonly #childId: string;
  #parts: { seq: number; part: Part }[] = [];
  /** The sequence number of the last part that `take` has returned. */
  takenSeq = 0;
  #hasJoined = false;
  readSeq = 0;
  readonly #takenText = new TextDigest();
  #storedSeq: number;

  /**
   * `storedSeq` is a sequence number that the child's stream is known to have reached. The events up to that number may
   * include a restart, which would retract the parts that are buffered so far. `isCurrent` therefore stays false until
   * the buffer has read up to `storedSeq`.
   */
  constructor(child: string, finalSeq: number, storedSeq: number) {
    this.#childId = child;
    this.finalSeq = finalSeq;
    this.#storedSeq = Math.max(finalSeq, storedSeq);
  }

  get isCurrent(): boolean {
    return this.hasEnded || (this.#hasJoined && this.readSeq >= this.#storedSeq);
  }

  get hasParts(): boolean {
    return this.#parts.length > 0;
  }

  add(data: StreamEvent): void {
    switch (data.event) {
      case "stream.joined":
        if (data.truncated) throw this.#incompleteError("has expired");
        this.#hasJoined = true;
        this.#storedSeq = Math.max(this.#storedSeq, data.seq);
        break;
      case "stream.restart":
        this.#restart(data.keep_seq);
        break;
      case "stream.chunk":
        this.#addChunk(data.seq, { type: "text", ...data.part } as Part, data.content);
        break;
      case "stream.error":
      case "stream.done":
        if ("error" in data && isFields(data.error) && data.error.type === "chunks_lost") {
          throw this.#incompleteError("has lost chunks");
        }
        this.hasEnded = true;
    }
  }

  /** Removes and returns the buffered parts whose sequence number is at most `lastSeq`. */
  take(lastSeq = Infinity): Part[] {
    const count = this.#parts.findIndex(({ seq }) => seq > lastSeq);
    const taken = this.#parts.splice(0, count === -1 ? Infinity : count);
    this.takenSeq = taken.at(-1)?.seq ?? this.takenSeq;
    const parts = taken.map(({ part }) => part);
    this.#takenText.add(textOf(parts));
    return parts;
  }

  /** The length and the hash of all the text that `take` has returned so far. */
  get takenText(): [number, string] {
    return this.#takenText.current();
  }

  /**
   * Fills the buffer from the child's stored history, because the child's stream has expired. Throws unless the history
   * starts with the text that is already final in the parent's stream.
   */
  finishFrom({ status, parts }: Turn, { relayed = 0, relayed_text = [0, digest("")] }: RecordState): void {
    const text = textOf(parts);
    let [finalCharsLeft] = relayed_text;

    // Check that the history can replace the stream. If the server has not kept the child's parts, the history contains
    // only the task's output, in a part whose sequence number is 0.
    const hasOutput = status === "completed" && (text || parts.some(({ seq }) => seq));
    if (!hasOutput || this.takenSeq > 0 || digest(text.slice(0, finalCharsLeft)) !== relayed_text[1]) {
      throw this.#incompleteError("has expired");
    }

    const final: Part[] = [];
    const rest: Part[] = [];
    for (const { seq = 0, ...part } of parts) {
      const partText = textOf([part]);
      if (partText) {
        final.push({ type: "text", text: partText.slice(0, finalCharsLeft) });
        rest.push({ type: "text", text: partText.slice(finalCharsLeft) });
        finalCharsLeft = Math.max(0, finalCharsLeft - partText.length);
        continue;
      }

      const isFinal = seq > 0 && seq <= relayed;
      if (isFinal) final.push(part);

      // A `task` part reports a child task's status. Send it again even if the parent's stream already has a copy,
      // because the status may have changed. Readers use the latest copy.
      if (!isFinal || part.type === "task") rest.push(part);
    }

    this.#parts = [final, rest].flatMap((group, seqOffset) =>
      group
        .flatMap((part) => relayedPart(this.#childId, part) ?? [])
        .map((part) => ({ seq: relayed + seqOffset, part })),
    );
    this.stepSeq = 0;
    this.hasEnded = true;
  }

  #restart(keepSeq: number): void {
    this.#parts = this.#parts.filter(({ seq }) => seq <= keepSeq);
    // The parent has never copied what a restart before `finalSeq` retracts.
    this.hasRetractedFinal ||= keepSeq < this.finalSeq && this.finalSeq <= this.readSeq;
    if (this.takenSeq > keepSeq || this.hasRetractedFinal) this.restartSeq = this.readSeq + 1;
    this.takenSeq = Math.min(this.takenSeq, keepSeq);
  }

  #addChunk(seq: number, chunkPart: Part, text: string): void {
    if (seq !== this.readSeq + 1) throw this.#incompleteError(`lacks chunk ${this.readSeq + 1}`);
    this.readSeq = seq;
    if (chunkPart.type === "step") this.stepSeq = seq;
    const part = relayedPart(this.#childId, chunkPart.type === "text" ? { ...chunkPart, text } : chunkPart);
    if (part) this.#parts.push({ seq, part });
  }

  #incompleteError(reason: string): Fatal {
    return libraryFatal(
      `the output of the child task ${this.#childId} cannot be relayed to this task's stream, because the ` +
        `child's stream ${reason}. To continue without that output, remove the \`stream\` option from ` +
        "task.call() and retry this task. To run the child again, retry with `from` set to the call's step number",
    );
  }
}
