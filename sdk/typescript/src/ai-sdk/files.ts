// Converts the AI SDK's files to JSON and back, and to Muster's file parts.

import type { ToolResultPart } from "ai";
import { type Fields, isFields, type Part } from "../client/values.js";

export type ModelOutput = ToolResultPart["output"];

const base64 = (data: unknown): string =>
  typeof data === "string" ? data : Buffer.from(data as Uint8Array).toString("base64");

/**
 * Returns a file's URL. For inline content, that is a `data:` URL. Returns an empty string for a file that only the
 * model provider can read.
 */
export function urlOf({ data, url, text }: Fields, mediaType: string): string {
  if (typeof url === "string" || url instanceof URL) return String(url);
  if (isFields(data) && "type" in data) return urlOf(data, mediaType);
  const bytes = typeof text === "string" ? Buffer.from(text) : data;
  return bytes ? `data:${mediaType};base64,${base64(bytes)}` : "";
}

/** Returns the files in a tool's output for the model. */
export function filesOf(output: ModelOutput | undefined): Part[] {
  const files = (output?.type === "content" ? output.value : []).filter(({ type }) => type !== "text") as Fields[];
  return files.flatMap((file): Part[] => {
    const fallback = String(file.type).startsWith("image") ? "image/*" : "application/octet-stream";
    const media_type = (file.mediaType as string | undefined) ?? fallback;
    const url = urlOf(file, media_type);
    return url ? [{ type: "file", url, media_type, name: file.filename as string }] : [];
  });
}

/**
 * A replacer for `JSON.stringify` that encodes a file's bytes as base64. No decoding is needed later, because the AI
 * SDK accepts base64 in place of bytes.
 */
export function bytesAsBase64(this: Fields, name: string, item: unknown): unknown {
  const original = this[name];
  const isFileContent = (name === "data" || name === "image") && typeof this.type === "string";
  return isFileContent && (original instanceof Uint8Array || original instanceof ArrayBuffer) ? base64(original) : item;
}

/** Restores the `URL` objects in a chunk or a message part, because the AI SDK does not accept them as strings. */
export function withUrl<Item extends { type: string }>(item: Item): Item {
  const { type, data, output } = item as Fields;
  if (type === "tool-result" && isFields(output)) return { ...item, output: withUrl(output as ModelOutput) };
  if (type === "content") return { ...item, value: ((item as Fields).value as Item[]).map(withUrl) };
  if (!item.type.endsWith("file") || !isFields(data) || data.type !== "url") return item;
  return { ...item, data: { ...data, url: new URL(data.url as string) } };
}
