// The unsent chunks of one attempt. Only one is in flight, so that sending it again cannot reorder them.

import { isDeepStrictEqual } from "node:util";
import { asText, type Fields, type Part } from "../client/values.js";

/** Under 64 KiB as UTF-8, which is the server's limit for a chunk. The server rejoins a character that is split. */
const CHUNK_CHARS = 16 * 1024;
const UNSENT_SIZE_MAX = 1024 * 1024;
const TEXT_FIELDS = new Map([
  ["text", "text"],
  ["reasoning", "text"],
  ["tool_call", "arguments"],
]);

/** A part, or a chunk that is sent as it is. */
export type Output = { part: Part } | { chunk: Fields; step?: number };

function sizeOf(output: Output): number {
  if ("chunk" in output) return output.step ? 0 : asText(output.chunk).length;
  const field = TEXT_FIELDS.get(output.part.type);
  return asText(field ? (output.part[field] ?? "") : output.part).length;
}

/** Appends a part to the one before it, if readers would fold them into one anyway. */
function join(last: Part, part: Part): boolean {
  const field = TEXT_FIELDS.get(part.type);
  if (!field || last.done || !isDeepStrictEqual({ ...last, [field]: "" }, { ...part, [field]: "" })) return false;
  const text = asText(last[field] ?? "") + asText(part[field] ?? "");
  if (text.length > CHUNK_CHARS) return false;
  last[field] = text;
  return true;
}

function chunkOf(part: Part): Fields {
  if (part.type !== "text") return { part };
  const { text: content, ...rest } = part;
  return Object.keys(rest).length === 1 ? { content } : { content, part: rest };
}

export class Outbox {
  sentChunks = 0;
  storedSteps = 0;
  #addedSteps = 0;
  #unsent: Output[] = [];
  #size = 0;
  #inFlight: Output | undefined;

  get isFull(): boolean {
    return this.#size > UNSENT_SIZE_MAX;
  }

  get isFlushed(): boolean {
    return this.#unsent.length === 0 && !this.#inFlight;
  }

  add(output: Output): void {
    this.#size += sizeOf(output);
    if ("chunk" in output) return void this.#unsent.push(output);
    const { part } = output;
    while (part.type === "text" && part.text && part.text.length > CHUNK_CHARS) {
      this.#unsent.push({ part: { ...part, text: part.text.slice(0, CHUNK_CHARS), done: undefined } });
      part.text = part.text.slice(CHUNK_CHARS);
    }
    const last = this.#unsent.at(-1);
    if (!(last && "part" in last && join(last.part, part))) this.#unsent.push(output);
  }

  /** Returns the step's number. The step replaces an unsent one, so that parallel branches share one write of the checkpoint. */
  addStep(checkpoint: object): number {
    this.#unsent = this.#unsent.filter((output) => !("step" in output));
    this.#addedSteps += 1;
    this.#unsent.push({ chunk: { part: { type: "step" }, checkpoint }, step: this.#addedSteps });
    return this.#addedSteps;
  }

  /** Like a step, but it makes no output final. */
  addCheckpoint(checkpoint: object): number {
    this.#addedSteps += 1;
    this.#unsent.push({ chunk: { checkpoint }, step: this.#addedSteps });
    return this.#addedSteps;
  }

  /** The next action on the claim, unless one is in flight. */
  take(): ["stream_chunk" | "renew", Fields] | undefined {
    const output = this.#inFlight ? undefined : this.#unsent.shift();
    if (!output) return undefined;
    this.#inFlight = output;
    if ("step" in output && !output.chunk.part) return ["renew", output.chunk];
    this.#size -= sizeOf(output);
    this.sentChunks += 1;
    return [
      "stream_chunk",
      { ...("chunk" in output ? output.chunk : chunkOf(output.part)), idempotency_key: String(this.sentChunks) },
    ];
  }

  acknowledge(): void {
    if (this.#inFlight && "step" in this.#inFlight) this.storedSteps = this.#inFlight.step;
    this.#inFlight = undefined;
  }
}
