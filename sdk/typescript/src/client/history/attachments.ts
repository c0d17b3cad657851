// Loads the content of stored files into a conversation history, up to a limit on bytes and files.
//
// The choice of files depends only on their order and sizes, and a stored file never changes. A handler that runs again
// therefore gets the same history.

import { MusterError } from "../errors.js";
import { referencedId, type StoredFile } from "../files/file-values.js";
import type { Transfers } from "../files/transfers.js";
import type { Part, Turn } from "../values.js";
import { LIST_FORMAT, type ListFormat } from "./list-format.js";

/** Even after base64 encoding, this many bytes stay within Anthropic's limit of 32 MB per request. */
const BYTES_MAX = 20 * 1024 * 1024;
const FILES_MAX = 100;
/** The media types that model providers can download from a URL. */
const FETCHED_TYPE = /^(image\/(png|jpe?g|gif|webp|\*)|application\/pdf|audio\/|video\/)/i;
const BINARY_TYPE = /^(image\/|application\/pdf$)/i;

/** Specifies how stored files appear in a history. */
export interface HistoryFiles {
  /**
   * Specifies how the history includes files. The default value, "content", loads up to 20 MiB of files, newest first.
   * A file that does not fit is replaced with a short text note. In a handler, the task then gets the warning
   * `history_shortened`.
   *
   * With `files: "reference"`, the history identifies each stored file by its `muster:file:<id>` URL, and does not load
   * the content.
   *
   * With `files: "url"`, images, PDFs, audio and video files are included as signed URLs. The model provider downloads
   * the files from those URLs, so it must be able to reach your Muster server.
   */
  files?: "content" | "reference" | "url" | undefined;
}

/** Returns `undefined` if the file has been deleted or damaged. */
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
  for (let start = 0; start < bytes.length; start += 8192) {
    text += String.fromCharCode(...bytes.subarray(start, start + 8192));
  }
  return btoa(text);
}

/** Tracks the limits for one read of a conversation. */
export class Attachments {
  /** The parts whose content has been loaded. */
  readonly loaded: Part[] = [];
  readonly format: ListFormat;
  readonly #transfers: Transfers;
  readonly #mode: NonNullable<HistoryFiles["files"]>;
  #bytesLeft = BYTES_MAX;
  #filesLeft = FILES_MAX;

  constructor(transfers: Transfers, { files = "content" }: HistoryFiles = {}, format = LIST_FORMAT) {
    if (!["content", "reference", "url"].includes(files)) {
      throw new TypeError('`files` must be "content", "reference" or "url"');
    }
    this.format = format;
    this.#transfers = transfers;
    this.#mode = files;
  }

  /** The query parameters with which to request the turns. */
  get query(): Record<string, string> {
    return { files: "reference", ...(this.format.usesStatedCharsets && { charsets: "true" }) };
  }

  get wantsReferences(): boolean {
    return this.#mode === "reference";
  }

  /**
   * Loads the files that are attached to the turns' messages, and modifies the turns in place. Files in the answers are
   * not loaded.
   */
  async loadTurns(turns: Turn[]): Promise<Turn[]> {
    const messages = turns.flatMap(({ context, message }) => [...(context ?? []), ...(message ? [message] : [])]);
    await this.load(messages.flatMap(({ parts }) => parts));
    return turns;
  }

  /**
   * Loads the files of these parts in place. Pass the parts oldest first. The limits on bytes and files are shared by
   * all calls of this method.
   */
  async load(parts: Part[]): Promise<void> {
    if (this.#mode === "reference") return;
    const stored = parts.flatMap((part) => {
      const id = part.type === "file" && referencedId(part.url);
      return id ? [{ part, id }] : [];
    });

    const newest = stored.reverse().slice(0, this.#filesLeft);
    this.#filesLeft -= newest.length;
    const storedFiles = await Promise.all(newest.map(({ id }) => unlessDeleted(this.#transfers.metadata(id))));
    await Promise.all(newest.map(({ part }, index) => this.#loadOne(part, storedFiles[index])));
  }

  /**
   * Loads one file. Its size is subtracted from the remaining bytes before the first `await`. Concurrent calls
   * therefore use up the limit in the order in which they were made.
   */
  async #loadOne(part: Part, file: StoredFile | undefined): Promise<void> {
    if (!file) return;
    if (this.#mode === "url" && FETCHED_TYPE.test(part.media_type ?? "")) {
      const url = await unlessDeleted(this.#transfers.url(file));
      if (url) Object.assign(part, { url, file_id: file.id });
    } else if (file.size <= this.#bytesLeft) {
      this.#bytesLeft -= file.size;
      const [content, charset] = await Promise.all([
        unlessDeleted(this.#transfers.content(file)),
        this.#charsetOf(file, part.media_type ?? ""),
      ]);
      if (!content) return;
      const url = `data:${file.media_type.replace(/[, ]/g, "")};base64,${base64Of(content)}`;
      this.loaded.push(Object.assign(part, { url, file_id: file.id }, charset && { charset }));
    }
  }

  async #charsetOf(file: StoredFile, mediaType: string): Promise<string | undefined> {
    if (!this.format.usesStatedCharsets || BINARY_TYPE.test(mediaType)) return undefined;
    return unlessDeleted(this.#transfers.charset(file, mediaType));
  }
}
