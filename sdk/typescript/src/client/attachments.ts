// Gives a history the content of its stored files, within a budget.
//
// A replay decides alike, since only the files' order and their sizes count, and a file never changes.

import { MusterError } from "./errors.js";
import { referencedId, type StoredFile } from "./file-values.js";
import type { Transfers } from "./transfers.js";
import type { Part, Turn } from "./values.js";

/** As base64 this is within the 32 MB that Anthropic allows a request. */
const BYTES_MAX = 20 * 1024 * 1024;
const FILES_MAX = 100;
/** What providers fetch from an address. */
const FETCHED_TYPE = /^(image\/(png|jpe?g|gif|webp|\*)|application\/pdf|audio\/|video\/)/i;

/** Specifies how stored files appear in a history. */
export interface HistoryFiles {
  /**
   * Specifies how the history includes files. The default value, "content", loads up to 20 MiB of files, newest first.
   * A file that does not fit is replaced with a short text note.
   *
   * With `files: "reference"`, the history identifies each stored file by its `muster:file:<id>` URL, and does not load
   * the content.
   *
   * With `files: "url"`, images, PDFs, audio and video files are included as signed URLs. The model provider downloads
   * the files from those URLs, so it must be able to reach your Muster server.
   */
  files?: "content" | "reference" | "url" | undefined;
}

/** A file that was deleted gives nothing. */
async function unlessDeleted<T>(request: Promise<T>): Promise<T | undefined> {
  try {
    return await request;
  } catch (error) {
    if (error instanceof MusterError && ["not_found", "file_damaged"].includes(error.code)) return undefined;
    throw error;
  }
}

function base64Of(bytes: Uint8Array): string {
  if (typeof Buffer === "function") return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length).toString("base64");
  let text = "";
  for (let start = 0; start < bytes.length; start += 8192)
    text += String.fromCharCode(...bytes.subarray(start, start + 8192));
  return btoa(text);
}

/** One for each reading of a conversation. */
export class Attachments {
  /** The parts that have got their content. */
  readonly loaded: Part[] = [];
  readonly #transfers: Transfers;
  readonly #mode: NonNullable<HistoryFiles["files"]>;
  #bytesLeft = BYTES_MAX;
  #filesLeft = FILES_MAX;

  constructor(transfers: Transfers, { files = "content" }: HistoryFiles = {}) {
    if (!["content", "reference", "url"].includes(files))
      throw new TypeError('`files` must be "content", "reference" or "url"');
    this.#transfers = transfers;
    this.#mode = files;
  }

  /** Changes the turns' messages. What a handler has written stays a reference. */
  async loadTurns(turns: Turn[]): Promise<Turn[]> {
    const messages = turns.flatMap(({ context, message }) => [...(context ?? []), ...(message ? [message] : [])]);
    await this.load(messages.flatMap(({ parts }) => parts));
    return turns;
  }

  /** Changes parts, which are given oldest first. A later call gets what is left of the budget. */
  async load(parts: Part[]): Promise<void> {
    if (this.#mode === "reference") return;
    const stored = parts.flatMap((part) => {
      const id = part.type === "file" && referencedId(part.url);
      return id ? [{ part, id }] : [];
    });
    const newest = stored.reverse().slice(0, this.#filesLeft);
    this.#filesLeft -= newest.length;
    const found = await Promise.all(newest.map(({ id }) => unlessDeleted(this.#transfers.metadata(id))));
    await Promise.all(newest.map(({ part }, place) => this.#loadOne(part, found[place])));
  }

  /** It takes from the budget before it awaits anything, and so in the order of the calls. */
  async #loadOne(part: Part, file: StoredFile | undefined): Promise<void> {
    if (!file) return;
    if (this.#mode === "url" && FETCHED_TYPE.test(part.media_type ?? "")) {
      const url = await unlessDeleted(this.#transfers.url(file));
      if (url) Object.assign(part, { url, file_id: file.id });
    } else if (file.size <= this.#bytesLeft) {
      this.#bytesLeft -= file.size;
      const content = await unlessDeleted(this.#transfers.content(file));
      if (!content) return;
      const url = `data:${file.media_type.replace(/[, ]/g, "")};base64,${base64Of(content)}`;
      this.loaded.push(Object.assign(part, { url, file_id: file.id }));
    }
  }
}
