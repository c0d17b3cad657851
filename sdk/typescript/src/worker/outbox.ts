// The unsent chunks and records of one attempt. Only one request is in flight, so that sending it again cannot reorder them.

import { isDeepStrictEqual } from "node:util";
import { asText, type Fields, type Part } from "../client/values.js";
import type { LogLine, StepRecord } from "./records.js";

/** Under 64 KiB as UTF-8, which is the server's limit for a chunk. The server rejoins a character that is split. */
const CHUNK_CHARS = 16 * 1024;
const UNSENT_SIZE_MAX = 1024 * 1024;
/** Commits are joined up to this size, which leaves room for a result of any size in one request. */
const JOINED_SIZE_MAX = 64 * 1024;
const TEXT_FIELDS = new Map<string, "text" | "arguments">([
  ["text", "text"],
  ["reasoning", "text"],
  ["tool_call", "arguments"],
]);

/** A part, or a hosted agent's chunk, which is sent as it is. */
export type Output = Part | { type?: undefined; chunk: Fields };

interface Commit {
  /** Whether it goes with a `step` part, which makes all output before it final. */
  isStep: boolean;
  records: StepRecord[];
  logs: LogLine[];
  /** All that the task has charged, including the charges among these records. */
  charged?: string;
  size: number;
  number: number;
}

function sizeOf(output: Output): number {
  const field = TEXT_FIELDS.get(output.type ?? "");
  return asText(field ? ((output as Part)[field] ?? "") : output).length;
}

const isPlainText = (part: Part): boolean => part.type === "text" && Object.keys(part).length === 2;

/** Adds an output to a list. It becomes part of the last, if readers would fold the two into one anyway. */
export function append(list: (Output | object)[], output: Output, charsMax = Infinity): void {
  const last = list.at(-1) as Part | undefined;
  const field = TEXT_FIELDS.get(output.type ?? "");
  if (field && last && output.type && last.type === output.type && !last.done) {
    const text = asText(last[field] ?? "") + asText(output[field] ?? "");
    const isAlike =
      (isPlainText(last) && isPlainText(output)) ||
      isDeepStrictEqual({ ...last, [field]: "" }, { ...output, [field]: "" });
    if (isAlike && text.length <= charsMax) return void (list[list.length - 1] = { ...last, [field]: text });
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
  sentChunks = 0;
  /** The number of the last commit that the server has acknowledged. */
  storedCommits = 0;
  #addedCommits = 0;
  /** A commit that has joined a later one leaves an empty box. */
  readonly #unsent: (Output | { commit: Commit | undefined })[] = [];
  #lastCommit: { commit: Commit | undefined } | undefined;
  #size = 0;
  #inFlight: Output | Commit | undefined;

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

  /** Returns the commit's number. It takes over an unsent one of its kind, so that parallel branches share a request. */
  addCommit(isStep: boolean, records: StepRecord[], logs: LogLine[] = [], charged?: string): number {
    const box = this.#lastCommit;
    const joins = box?.commit?.isStep === isStep && box.commit.size < JOINED_SIZE_MAX;
    const commit: Commit = (joins && box.commit) || { isStep, records: [], logs: [], size: 0, number: 0 };
    if (joins) box.commit = undefined;
    for (const record of records) commit.records.push(record);
    commit.logs.push(...logs);
    if (charged) commit.charged = charged;
    commit.size += JSON.stringify([records, logs]).length;
    commit.number = this.#addedCommits += 1;
    this.#unsent.push((this.#lastCommit = { commit }));
    return commit.number;
  }

  /** The next action on the claim, unless one is in flight. */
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
      return commit.isStep ? this.#chunk({ part: { type: "step" }, ...fields }) : ["renew", fields];
    }
    return undefined;
  }

  acknowledge(): void {
    const sent = this.#inFlight;
    if (sent && !("type" in sent) && "isStep" in sent) this.storedCommits = sent.number;
    this.#inFlight = undefined;
  }

  #chunk(fields: Fields): ["stream_chunk", Fields] {
    this.sentChunks += 1;
    return ["stream_chunk", { ...fields, idempotency_key: String(this.sentChunks) }];
  }
}
