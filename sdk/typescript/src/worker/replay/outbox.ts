// Queues the stream chunks and commits (batches of step records and log lines) that an attempt has yet to send. Only
// one request is in flight at a time, so that resending it cannot change their order.
//
// A commit is sent in one of two ways. Some commits make the output so far final, which means that a later attempt
// cannot remove it. Such a commit is sent with a `step` part, which marks that point in the task's stream. Any other
// commit is sent in a `renew` request.

import { isDeepStrictEqual } from "node:util";
import { asText, type Fields, type Part } from "../../client/values.js";
import type { LogLine, StepRecord } from "./records.js";

/**
 * A chunk of this many characters stays under the server's limit of 64 KiB. It is safe to split text inside a surrogate
 * pair, because the server joins the two halves again.
 */
const CHUNK_CHARS = 16 * 1024;
const UNSENT_SIZE_MAX = 1024 * 1024;
/** Commits are merged up to this size, which leaves space in the request for one result of the maximum size. */
const MERGED_SIZE_MAX = 64 * 1024;
const TEXT_FIELDS = new Map<string, "text" | "arguments">([
  ["text", "text"],
  ["reasoning", "text"],
  ["tool_call", "arguments"],
]);

/** A part of the task's stream, or a raw chunk from a hosted agent, which is sent unchanged. */
export type Output = Part | { type?: undefined; chunk: Fields };

interface Commit {
  /** Whether the commit is sent with a `step` part, which makes all earlier output final. */
  isStep: boolean;
  records: StepRecord[];
  logs: LogLine[];
  /** The total that the task has charged, including the charges among these records. */
  charged?: string;
  /** Whether the commit makes readers discard all earlier output. */
  restartsStream?: boolean;
  size: number;
  number: number;
}

function sizeOf(output: Output): number {
  const field = TEXT_FIELDS.get(output.type ?? "");
  return asText(field ? ((output as Part)[field] ?? "") : output).length;
}

const isPlainText = (part: Part): boolean => part.type === "text" && Object.keys(part).length === 2;

/** Appends output to a list. It is merged into the last item if readers would concatenate the two anyway. */
export function append(list: (Output | object)[], output: Output, charsMax = Infinity): void {
  const last = list.at(-1) as Part | undefined;
  const field = TEXT_FIELDS.get(output.type ?? "");
  if (field && last && output.type && last.type === output.type && !last.done) {
    const text = asText(last[field] ?? "") + asText(output[field] ?? "");
    const hasSameFields =
      (isPlainText(last) && isPlainText(output)) ||
      isDeepStrictEqual({ ...last, [field]: "" }, { ...output, [field]: "" });
    if (hasSameFields && text.length <= charsMax) {
      list[list.length - 1] = { ...last, [field]: text };
      return;
    }
  }

  list.push(output);
}

function chunkOf(output: Output): Fields {
  if (output.type === undefined) return output.chunk;
  if (output.type !== "text") return { part: output };
  const { text: content, ...rest } = output;
  return Object.keys(rest).length === 1 ? { content } : { content, part: rest };
}

export class Outbox {
  /** How many chunks were sent under the current claim. */
  sentChunks = 0;
  /** Whether the next chunk is the first under a new claim, and continues the unfinished output. */
  resumesOutput = false;
  /** The number of the last commit that the server has acknowledged. */
  storedCommits = 0;
  #addedCommits = 0;
  /** Each commit is in a wrapper object, which is emptied when the commit is merged into a later one. */
  readonly #unsent: (Output | { commit: Commit | undefined })[] = [];
  #lastCommit: { commit: Commit | undefined } | undefined;
  #size = 0;
  #inFlight: Output | Commit | undefined;

  /** The number of the newest commit. */
  get lastCommitNumber(): number {
    return this.#addedCommits;
  }

  get isFull(): boolean {
    return this.#size > UNSENT_SIZE_MAX;
  }

  get isFlushed(): boolean {
    return this.#unsent.length === 0 && !this.#inFlight;
  }

  /** The records of the request in flight. */
  get recordsInFlight(): StepRecord[] {
    return (this.#inFlight as Commit | undefined)?.records ?? [];
  }

  add(output: Output): void {
    this.#size += sizeOf(output);
    while (output.type === "text" && output.text && output.text.length > CHUNK_CHARS) {
      this.#unsent.push({ ...output, text: output.text.slice(0, CHUNK_CHARS), done: undefined });
      output = { ...output, text: output.text.slice(CHUNK_CHARS) };
    }
    append(this.#unsent, output, CHUNK_CHARS);
  }

  /**
   * Queues a commit and returns its number. If the previous commit is still unsent and has the same `isStep`, the two
   * are merged, so that parallel branches share a request.
   */
  addCommit(isStep: boolean, records: StepRecord[], logs: LogLine[] = [], charged?: string): number {
    const previous = this.#lastCommit;
    const canMerge = previous?.commit?.isStep === isStep && previous.commit.size < MERGED_SIZE_MAX;
    const commit: Commit = (canMerge && previous.commit) || { isStep, records: [], logs: [], size: 0, number: 0 };
    if (canMerge) previous.commit = undefined;

    for (const record of records) commit.records.push(record);
    commit.logs.push(...logs);
    if (charged) commit.charged = charged;
    commit.size += JSON.stringify([records, logs]).length;

    this.#addedCommits += 1;
    commit.number = this.#addedCommits;
    this.#lastCommit = { commit };
    this.#unsent.push(this.#lastCommit);
    return commit.number;
  }

  /** Queues a commit that makes readers discard all earlier output. */
  addRestart(records: StepRecord[]): void {
    this.#addedCommits += 1;
    const commit = { isStep: true, restartsStream: true, records, logs: [], size: 0, number: this.#addedCommits };
    this.#unsent.push({ commit });
    this.#lastCommit = undefined;
  }

  /** Call this when the handler continues under a new claim. Without `keepsUnfinished`, readers drop that output. */
  beginClaim(keepsUnfinished: boolean): void {
    // If the last claim has sent nothing, it has yet to retract the output that it had to.
    this.resumesOutput = keepsUnfinished && (this.sentChunks > 0 || this.resumesOutput);
    this.sentChunks = 0;
  }

  /** Returns the next request to send, or `undefined` if none is queued or one is already in flight. */
  take(): ["stream_chunk" | "renew", Fields] | undefined {
    while (!this.#inFlight) {
      const next = this.#unsent.shift();
      if (!next) return undefined;
      if ("type" in next || "chunk" in next) {
        this.#inFlight = next;
        this.#size -= sizeOf(next);
        return this.#chunk(chunkOf(next));
      }

      const { commit } = next;
      if (!commit) continue;
      this.#inFlight = commit;
      next.commit = undefined;
      const { records, logs, charged } = commit;
      const fields = { records, ...(logs.length > 0 && { logs }), ...(charged && { charged }) };
      if (!commit.isStep) return ["renew", fields];
      return this.#chunk({ part: { type: "step" }, ...fields, ...(commit.restartsStream && { restart: true }) });
    }

    return undefined;
  }

  acknowledge(): void {
    const sent = this.#inFlight;
    if (sent && !("type" in sent) && "isStep" in sent) this.storedCommits = sent.number;
    this.#inFlight = undefined;
  }

  #chunk(fields: Fields): ["stream_chunk", Fields] {
    const resumption = this.resumesOutput && { resume: true };
    this.resumesOutput = false;
    this.sentChunks += 1;
    return ["stream_chunk", { ...fields, ...resumption, idempotency_key: String(this.sentChunks) }];
  }
}
