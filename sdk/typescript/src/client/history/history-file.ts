// A file in a conversation history. The class detects the file's type, and knows which model providers accept the file.
// It also supplies the text that the other providers get instead of the file.

import { InvalidRequest } from "../errors.js";
import { referenceTo, UNKNOWN_TYPE as UNKNOWN } from "../files/file-values.js";
import { isFields, type Part } from "../values.js";
import type { ListFormat } from "./list-format.js";

const PDF = "application/pdf";
/**
 * The file formats that every provider accepts, each with the bytes that its files start with. A file's content has to
 * be checked, because Anthropic rejects a file whose content does not match its media type.
 */
const SIGNATURES = new Map([
  ["image/png", /^\x89PNG/],
  ["image/jpeg", /^\xff\xd8\xff/],
  ["image/gif", /^GIF8[79]a/],
  ["image/webp", /^RIFF....WEBP/s],
  [PDF, /^%PDF-/],
]);
/** Matches HEIC, AVIF, BMP, TIFF, SVG and HTML. People often save such files with a wrong extension, such as `.png`. */
const OTHER_SIGNATURE = /^(....ftyp|BM|II\*\x00|MM\x00\*|<)/s;
const OTHER_IMAGE_URL = /^[^?#]*\.(avif|bmp|heic|heif|ico|svg|tif|tiff)([?#]|$)/i;
/** The media types that a user expects a model to read. Other files are usually meant for a tool. */
const READABLE_TYPE = /^(image\/|text\/|application\/(pdf|json)$)/;
const CONTROL_CHARACTER = /[\x00-\x08\x0e-\x1a]/;
/** The fields in which MCP, providers and frameworks put a file's type and its base64. */
const TYPE_FIELDS = ["media_type", "mediaType", "mime_type", "mimeType"];
const CONTENT_FIELDS = ["data", "base64", "blob"];
/** The minimum length of a string that is treated as base64. A shorter string could be a word or an id. */
const BASE64_CHARS_MIN = 64;

/**
 * The largest image that Anthropic accepts. Its limit is 5 MiB after base64 encoding, which adds a third to the size.
 */
const IMAGE_BYTES_MAX = ((5 * 1024 * 1024) / 4) * 3;
const IMAGE_SIDE_PIXELS_MAX = 8000;
/**
 * The size limit for a text file in any message but the last. Without it, one long log file could fill the model's
 * context in every later turn.
 */
const EARLIER_TEXT_BYTES_MAX = 256 * 1024;
export const CUT_FILE_NOTE = "[The rest of the file is not shown]";
const URL_CHARS_MAX = 2048;

export class HistoryFile {
  readonly name: string;
  /** The media type in lower case, without parameters. */
  readonly mediaType: string;
  /** The file's URL. It is empty if the content is inline. */
  readonly link: string = "";
  /**
   * The file's original `muster:file:` URL. It is set only if the library has replaced that URL with the file's content
   * or a signed URL.
   */
  readonly reference: string;
  /** The content as a string with one character per byte, because browsers have no `Buffer`. */
  readonly #content: string = "";
  readonly #part: Part;
  readonly #isInLastMessage: boolean;

  constructor(part: Part, isInLastMessage = false) {
    const url = part.url as string;
    const declared = (part.media_type as string).toLowerCase();
    this.name = part.name ?? "";
    this.reference = typeof part.file_id === "string" ? referenceTo(part.file_id) : "";
    this.#part = part;
    this.#isInLastMessage = isInLastMessage;

    const [prefix, header] = /^data:([^,]*),?/i.exec(url)?.map((text) => text.toLowerCase()) ?? [];
    if (prefix === undefined || header === undefined) {
      this.link = url;
      this.mediaType =
        baseMediaType(declared) === "image/*" && OTHER_IMAGE_URL.test(url) ? UNKNOWN : baseMediaType(declared);
      return;
    }

    const body = percentDecoded(url.slice(prefix.length));
    this.#content = header.endsWith("base64") ? fromBase64(body) : body;
    const isVague = baseMediaType(declared) === UNKNOWN || declared.includes("*");
    this.mediaType = typeOf(this.#content, baseMediaType(isVague ? header : declared));
  }

  get base64(): string {
    return btoa(this.#content);
  }

  get url(): string {
    return this.link || `data:${this.mediaType};base64,${this.base64}`;
  }

  get isImage(): boolean {
    return this.mediaType !== PDF && this.#isImageOrPdf;
  }

  get isMeantForModel(): boolean {
    return READABLE_TYPE.test(this.mediaType);
  }

  get #isImageOrPdf(): boolean {
    return this.mediaType === "image/*" || SIGNATURES.has(this.mediaType);
  }

  get #isInlineOrHttps(): boolean {
    return this.#content !== "" || /^https:\/\//i.test(this.link);
  }

  /**
   * Whether the file is inline or has an HTTP(S) URL. Other schemes are excluded for safety. For example, a provider
   * would fetch an s3:// URL with the application's permissions.
   */
  get #isReachable(): boolean {
    return this.#isInlineOrHttps || /^http:\/\//i.test(this.link);
  }

  get #isLargeImage(): boolean {
    const isPng = this.#content.startsWith("IHDR", 12);
    const sideAt = (start: number) =>
      bytesOf(this.#content.slice(start, start + 4)).reduce((side, byte) => side * 256 + byte, 0);
    const hasLongSide = isPng && Math.max(sideAt(16), sideAt(20)) > IMAGE_SIDE_PIXELS_MAX;
    return this.isImage && (this.#content.length > IMAGE_BYTES_MAX || hasLongSide);
  }

  isSupportedByOpenai(): boolean {
    return this.#isImageOrPdf && this.#isReachable && (this.isImage || !this.link);
  }

  isSupportedByAnthropic(): boolean {
    return this.#isImageOrPdf && this.#isInlineOrHttps && !this.#isLargeImage;
  }

  /**
   * Whether the file can be passed to the AI SDK. We do not know which model provider is behind that SDK, and some file
   * types work only with some providers. A file of such a type is passed only if it is in the last message. That way,
   * if the provider rejects the file, only this turn fails and later turns still work.
   */
  isSupportedByAiSdk(): boolean {
    if (!this.#isInLastMessage) return this.isSupportedByAnthropic();
    const isRecording = /^(audio|video)\//.test(this.mediaType);
    return (this.#isImageOrPdf && this.#isReachable) || (isRecording && this.#isInlineOrHttps);
  }

  /** Returns the content of a text file, or a placeholder for any other file. */
  asText(format: ListFormat, bytesMax = Infinity): string {
    const included = this.#isInLastMessage ? this.#content : this.#content.slice(0, EARLIER_TEXT_BYTES_MAX);
    if (this.#isImageOrPdf || included.length > bytesMax) return this.placeholder;
    const text = format.decode(this.#part, bytesOf(this.#content), included.length);
    if (!text || CONTROL_CHARACTER.test(text)) return this.placeholder;
    if (included.length === this.#content.length) return `[${this.#label}]\n${text}\n[End of file]`;
    return `[${this.#label}${this.#location}]\n${text}\n${CUT_FILE_NOTE}`;
  }

  get placeholder(): string {
    return `[${this.#label}${this.#location}, not shown]`;
  }

  get #label(): string {
    return `File ${this.name && `${this.name} `}(${this.mediaType})`;
  }

  /** The file's address, which the placeholder includes so that a tool can read the file. */
  get #location(): string {
    const address = this.reference || this.link;
    return address && [...address].length <= URL_CHARS_MAX ? ` at ${address}` : "";
  }
}

/** Returns the content of a `data:` URL. */
export function inlineBytes(url: string): Uint8Array<ArrayBuffer> {
  const comma = url.indexOf(",");
  const body = percentDecoded(url.slice(comma + 1));
  const content = /base64$/i.test(url.slice(0, comma)) ? fromBase64(body) : body;
  if (comma < 0 || (content === "" && /[^\s=]/.test(body))) {
    // Do not reword this error message. A waiting task may already have put the message in the input of a child task.
    // When the waiting task is replayed, it must build exactly the same input.
    throw new InvalidRequest("the file's data: URL is malformed", "invalid_payload");
  }
  return bytesOf(content);
}

/**
 * Replaces the files in a tool's output with text. A model cannot read base64, and every character costs tokens.
 * `onLeftOut` is called if the text omits content that a model was meant to read.
 */
export function withoutFiles(output: unknown, format: ListFormat, onLeftOut?: () => void): unknown {
  if (Array.isArray(output)) return output.map((item) => withoutFiles(item, format, onLeftOut));
  if (typeof output === "string") {
    const [prefix, mediaType] = /^data:(.*?);base64,/s.exec(output) ?? [];
    return (prefix && encodedAsText(output.slice(prefix.length), mediaType, format, onLeftOut)) ?? output;
  }
  if (!isFields(output)) return output;

  const declared = TYPE_FIELDS.map((name) => output[name]).find((value) => typeof value === "string");
  const cleaned = Object.entries(output).map(([name, value]) => {
    const text = CONTENT_FIELDS.includes(name) ? encodedAsText(value, declared, format, onLeftOut) : undefined;
    return [name, text ?? withoutFiles(value, format, onLeftOut)];
  });
  return Object.fromEntries(cleaned);
}

function encodedAsText(
  encoded: unknown,
  mediaType: string | undefined,
  format: ListFormat,
  onLeftOut: (() => void) | undefined,
): string | undefined {
  const isBase64 = typeof encoded === "string" && encoded.length >= BASE64_CHARS_MIN && !/[^\w+/=\r\n-]/.test(encoded);
  if (!isBase64 || mediaType === undefined) return undefined;

  // The server states no charset for a tool's output, so the tool's own declaration counts.
  const charset = /charset=["']?([\w-]+)/.exec(mediaType.toLowerCase())?.[1];
  const file = new HistoryFile({ type: "file", url: `data:;base64,${encoded}`, media_type: mediaType, charset });
  const text = file.asText(format);
  if ((text === file.placeholder && file.isMeantForModel) || text.endsWith(CUT_FILE_NOTE)) onLeftOut?.();
  return text;
}

function baseMediaType(mediaType: string): string {
  const bare = mediaType.replace(/;.*/s, "").trim();
  return bare === "image/jpg" ? "image/jpeg" : bare || UNKNOWN;
}

function typeOf(content: string, declared: string): string {
  const [detected] = [...SIGNATURES].find(([, signature]) => signature.test(content)) ?? [];
  const isMisnamed = SIGNATURES.has(declared) && OTHER_SIGNATURE.test(content);
  return detected ?? (isMisnamed || declared === "image/*" ? UNKNOWN : declared);
}

const bytesOf = (content: string): Uint8Array<ArrayBuffer> =>
  new Uint8Array(content.length).map((_, index) => content.charCodeAt(index));

/**
 * Decodes percent escapes into one character per byte. `decodeURIComponent` cannot be used, because it throws for bytes
 * that are not UTF-8.
 */
function percentDecoded(body: string): string {
  return body.replace(/%([0-9A-Fa-f]{2})|[^\x00-\x7f]/gu, (character, hex?: string) =>
    String.fromCharCode(...(hex ? [Number.parseInt(hex, 16)] : new TextEncoder().encode(character))),
  );
}

/**
 * Decodes base64, allowing line breaks, the URL-safe alphabet and missing padding. Returns an empty string for invalid
 * input.
 */
function fromBase64(encoded: string): string {
  try {
    return atob(encoded.replaceAll("=", "").replaceAll("-", "+").replaceAll("_", "/"));
  } catch {
    return "";
  }
}
