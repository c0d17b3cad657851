// Uploads and downloads files, for a client or for a handler's task.

import { disk } from "#network";
import { type Api, pathOf } from "../http/api.js";
import { InvalidRequest } from "../errors.js";
import { type FileLike, idOf, type StoredFile, urlOf } from "./file-values.js";
import { inlineBytes } from "../history/history-file.js";
import { mediaTypeOf } from "./media-types.js";
import type { Disk } from "../http/runtime-interfaces.js";
import { explicitOptions } from "../tasks/unset-values.js";

/**
 * The content of a file to upload. A string is treated as the content itself. To upload a file from disk, pass
 * `{ path }`.
 */
export type FileData =
  | Blob
  | ArrayBuffer
  | ArrayBufferView
  | string
  | { path: string }
  | ReadableStream<Uint8Array>
  | AsyncIterable<Uint8Array | string>;

/** The name and media type of a file to upload. */
export interface UploadOptions {
  /** The file name. By default, it is taken from the `File` object or the path. */
  name?: string | undefined;
  /** The media type. By default, it is taken from the `Blob` or guessed from the file name. */
  mediaType?: string | undefined;
}

/** The options for creating a signed URL. */
export interface FileUrlOptions {
  /** The lifetime in milliseconds. The default is one hour. */
  expiresInMs?: number | undefined;
}

export const UPLOAD_OPTIONS = ["name", "mediaType"];
export const FILE_URL_OPTIONS = ["expiresInMs"];

/**
 * Finds the task whose handler is running. The worker's code replaces the function, because a client must also load in
 * runtimes that have no async context.
 */
export const runningHandler = { taskId: (): string | undefined => undefined };

const isInline = (url: string): boolean => /^data:/i.test(url);

function onDisk(): Disk {
  if (!disk) {
    throw new TypeError("file paths are not available in this runtime: upload a Blob, or download with read()");
  }
  return disk;
}

export function nameOf(data: FileData, fileName: string | undefined): string {
  if (fileName) return fileName;
  if (typeof data === "string") {
    throw new TypeError(
      "the file needs a name: pass `name`. If your string is a path and not the file's content, pass { path }" +
        " instead",
    );
  }

  const { name, path } = (data ?? {}) as { name?: unknown; path?: unknown };
  const derivedName = typeof path === "string" ? path.split(/[\\/]/).at(-1) : name;
  return typeof derivedName === "string" && derivedName ? derivedName : "file";
}

/**
 * Calls `use` with the data as a Blob, which has a known size and can be resent. A stream is buffered first, on disk if
 * possible.
 */
async function withBlob<T>(data: FileData, use: (blob: Blob) => Promise<T>): Promise<T> {
  if (data instanceof Blob) return use(data);
  if (typeof data === "string" || data instanceof ArrayBuffer || ArrayBuffer.isView(data)) {
    return use(new Blob([data as string]));
  }

  if (typeof data === "object" && data !== null) {
    if (disk && Symbol.asyncIterator in data) return disk.spool(data, use);
    if ("getReader" in data) return use(await new Response(data).blob());
    if ("path" in data && typeof data.path === "string") return use(await onDisk().open(data.path));
  }

  throw new TypeError("file data must be a Blob, bytes, a string, a stream or { path }");
}

export class Transfers {
  readonly #api: Api;
  readonly #task: string | undefined;

  constructor(api: Api, task?: string) {
    this.#api = api;
    this.#task = task;
  }

  async upload(data: FileData, options: UploadOptions = {}): Promise<StoredFile> {
    const fileName = nameOf(data, options.name);
    const mediaType = options.mediaType || (data instanceof Blob && data.type) || mediaTypeOf(fileName);
    if (/[^ -~]/.test(mediaType)) {
      throw new InvalidRequest(
        `${JSON.stringify(mediaType)} is not a valid media type: use a value such as application/pdf`,
        "invalid_payload",
      );
    }

    // An unpaired surrogate cannot be encoded as UTF-8.
    const query = `name=${encodeURIComponent(fileName.replace(/\p{Surrogate}/gu, "\ufffd"))}`;
    const path = `/api/v1/files?${query}${this.#taskQuery("&")}`;
    const { id, url, name, media_type, size } = await withBlob(data, (blob) =>
      this.#api.upload<StoredFile>(path, blob, mediaType),
    );
    return { type: "file", id, url, name, media_type, size };
  }

  metadata(id: string): Promise<StoredFile> {
    return this.#api.request("GET", this.#path(id, "/metadata"));
  }

  /** Downloads a file whose metadata is already known. */
  async content({ id, size }: StoredFile): Promise<Uint8Array<ArrayBuffer>> {
    const content = new Uint8Array(size);
    let length = 0;
    for await (const piece of this.#api.bytes(this.#path(id, ""), size)) {
      content.set(piece, length);
      length += piece.length;
    }
    return content;
  }

  /** Returns the encoding of a text file, or `undefined` for UTF-8 and for a binary file. */
  async charset({ id }: StoredFile, mediaType: string): Promise<string | undefined> {
    const query = new URLSearchParams({ media_type: mediaType }).toString();
    const path = `${pathOf("files", id)}/charset?${query}${this.#taskQuery("&")}`;
    return (await this.#api.request<{ charset?: string }>("GET", path)).charset;
  }

  async read(file: FileLike): Promise<Uint8Array<ArrayBuffer>> {
    return isInline(urlOf(file)) ? inlineBytes(urlOf(file)) : this.content(await this.metadata(storedId(file)));
  }

  async *readStream(file: FileLike): AsyncGenerator<Uint8Array, void> {
    if (isInline(urlOf(file))) {
      yield inlineBytes(urlOf(file));
      return;
    }
    const { id, size } = await this.metadata(storedId(file));
    yield* this.#api.bytes(this.#path(id, ""), size);
  }

  async download(file: FileLike, path: string): Promise<void> {
    await onDisk().write(path, this.readStream(file));
  }

  async url(file: FileLike, { expiresInMs }: FileUrlOptions = {}): Promise<string> {
    if (!idOf(file) && /^(data:|https?:\/\/)/i.test(urlOf(file))) return urlOf(file);
    const path = this.#path(storedId(file), "/url");
    return (await this.#api.request<{ url: string }>("POST", path, explicitOptions({ expires_in_ms: expiresInMs })))
      .url;
  }

  #path(id: string, rest: string): string {
    return pathOf("files", id) + rest + this.#taskQuery("?");
  }

  #taskQuery(separator: string): string {
    return this.#task ? `${separator}task_id=${this.#task}` : "";
  }
}

function storedId(file: FileLike): string {
  const id = idOf(file);
  if (id) return id;
  const link = JSON.stringify(urlOf(file).slice(0, 200));
  // Do not reword this error message. A waiting task may already have put the message in the input of a child task.
  // When the waiting task is replayed, it must build exactly the same input.
  throw new InvalidRequest(`${link} is no file that Muster stores, and Muster fetches no links`, "foreign_file");
}
