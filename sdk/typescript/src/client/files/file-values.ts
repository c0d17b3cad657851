// Builds and finds the JSON objects that describe files in messages and task inputs. It does no I/O.
//
// A file that the server stores is identified by a permanent URL, `muster:file:<id>`, which is called its reference.

import { InvalidRequest } from "../errors.js";
import { type Fields, isFields } from "../values.js";

/**
 * A file in the input of a task. To write the file to a task's stream, pass this whole object to `task.part`. Files
 * that were sent as external URLs or as small `data:` URLs have no `id`.
 */
export type TaskFile = { type: "file"; id?: string; url: string; name: string; media_type: string; size?: number };
/**
 * An uploaded file. Its `url` has the form `muster:file:<id>`. To write the file to a task's stream, pass this whole
 * object to `task.part`.
 */
export type StoredFile = TaskFile & { id: string; size: number };
/** Identifies a file. You can pass a file object, a `file` part, a file URL or a file id. */
export type FileLike = string | { url: string; file_id?: string | undefined };
/** A file to send with a task or message: an upload, a link or a `data:` URL. */
export type Attachment = { url: string; media_type: string; name?: string | undefined };

export const UNKNOWN_TYPE = "application/octet-stream";
const UUID = "[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}";
const REFERENCE = new RegExp(`^muster:file:(${UUID})$`);
const ID = new RegExp(`^${UUID}$`);
const SIGNED_URL = `https?://[^\\s"?]{1,512}?/api/v1/files/(${UUID})/content\\?expires=[\\w.:%-]+&signature=[\\w%=-]+`;
const EXACT_SIGNED_URL = new RegExp(`^${SIGNED_URL}$`);
const ANY_SIGNED_URL = new RegExp(SIGNED_URL, "g");

export const referenceTo = (id: string): string => `muster:file:${id}`;

export const referencedId = (url: unknown): string | undefined =>
  typeof url === "string" ? REFERENCE.exec(url)?.[1] : undefined;

export function urlOf(file: FileLike): string {
  const url: unknown = isFields(file) ? file.url : file;
  if (typeof url !== "string") throw new TypeError('a file must be a URL string, or an object with a "url" key');
  return url;
}

/** Returns the file's id, or `undefined` if the file is not stored in Muster. */
export function idOf(file: FileLike): string | undefined {
  const url = urlOf(file);
  const candidateId = typeof file === "string" ? file : file.file_id;
  return referencedId(url) ?? ID.exec(candidateId ?? "")?.[0] ?? EXACT_SIGNED_URL.exec(url)?.[1];
}

/**
 * Replaces signed file URLs with stable `muster:file:` references. A file's signed URL changes each time a handler is
 * replayed, so without this, the same file would look like a different one.
 */
export const withoutSignatures = (text: string): string =>
  text.includes("?expires=") ? text.replace(ANY_SIGNED_URL, referenceTo("$1")) : text;

/** Converts a file to a part. The file's `id` is removed, because parts with the same `id` are merged. */
export function partOf(file: Attachment): Fields {
  const part: Fields = { media_type: UNKNOWN_TYPE, ...(file as Fields), type: "file", url: urlOf(file) };
  delete part.id;
  return part;
}

export function messageWith(message: unknown, files: readonly Attachment[]): Fields {
  const textParts = message ? [{ type: "text", text: message }] : [];
  const fields = isFields(message) ? message : { parts: textParts };
  if (!Array.isArray(fields.parts)) {
    throw new InvalidRequest("to attach files, the message must be a string or have a `parts` list", "invalid_payload");
  }
  return { ...fields, parts: [...(fields.parts as unknown[]), ...files.map(partOf)] };
}

/**
 * Returns the value that identifies a child task when its parent is replayed. The value includes the files, so that
 * children with the same text but different files are told apart.
 */
export const inputIdentity = (input: unknown, files: readonly Attachment[] | null | undefined): unknown =>
  files?.length ? [input, files.map(urlOf)] : input;

export function inputWith(input: unknown, files: readonly Attachment[]): Fields {
  const fields = input ?? {};
  if (!isFields(fields) || fields.files !== undefined) {
    throw new InvalidRequest(
      'cannot attach files to this input. Pass a string, or an object that does not already have a "files" key',
      "invalid_payload",
    );
  }
  return { ...fields, files };
}

/**
 * Returns the files in a task's input. For a conversation turn, only the files in the new message are returned. Files
 * in earlier, imported messages (the turn's `context`) are ignored.
 */
export function filesOf(input: unknown): TaskFile[] {
  const { text, message } = isFields(input) ? input : {};
  return filesIn(typeof text === "string" && isFields(message) && Array.isArray(message.parts) ? message : input);
}

/** Returns the file references and `file` parts anywhere in a value. */
function filesIn(value: unknown): TaskFile[] {
  if (Array.isArray(value)) return value.flatMap(filesIn);
  if (!isFields(value)) return [];
  const { type, url, name, media_type, size } = value;
  if (typeof url !== "string" || (type !== "file" && !referencedId(url))) return Object.values(value).flatMap(filesIn);

  const id = idOf(value as { url: string });
  const file: TaskFile = {
    type: "file",
    ...(id && { id }),
    url: id ? referenceTo(id) : url,
    name: typeof name === "string" ? name : "",
    media_type: typeof media_type === "string" ? media_type : UNKNOWN_TYPE,
  };

  return [typeof size === "number" ? { ...file, size } : file];
}
