// Keeps the content of stored files out of the messages that one turn of a conversation saves for the next turn. The
// content is loaded again when the next turn reads the messages.
//
// A saved message has a text placeholder for each file, and the saved state has a separate list of the files. The next
// turn uses that list to replace the placeholders with the content. A placeholder stays if its file has been deleted or
// exceeds the history's size limit.

import type { ModelMessage, UserContent } from "ai";
import type { Attachments } from "../client/history/attachments.js";
import { referenceTo } from "../client/files/file-values.js";
import { HistoryFile } from "../client/history/history-file.js";
import type { FilePart } from "../client/tasks/parts.js";

type Item = Exclude<UserContent, string>[number];

const placeholderOf = (reference: FilePart): string =>
  new HistoryFile(reference).placeholder.replace(/not shown]$/, "no longer shown]");

const mapItems = (messages: ModelMessage[], change: (item: Item) => Item): ModelMessage[] =>
  messages.map((message) =>
    message.role === "user" && typeof message.content !== "string"
      ? { ...message, content: message.content.map(change) }
      : message,
  );

/**
 * Replaces placeholders with the files' content. `files` has a reference for each placeholder, in order. `onLeftOut` is
 * called for each placeholder that stays.
 */
export async function withFiles(
  attachments: Attachments,
  messages: ModelMessage[],
  files: FilePart[],
  onLeftOut: () => void,
): Promise<ModelMessage[]> {
  const placeholders = files.map(placeholderOf);
  const parts = structuredClone(files);
  await attachments.load(parts);
  let next = 0;

  return mapItems(messages, (item) => {
    if (item.type !== "text" || item.text !== placeholders[next]) return item;

    const part = parts[next];
    next += 1;
    if (!part?.file_id) {
      onLeftOut();
      return item;
    }
    const { url, mediaType, name } = new HistoryFile(part);
    return { type: "file", data: url, mediaType, ...(name && { filename: name }) };
  });
}

/** Replaces the content of stored files with placeholders. `earlier` is the list that was passed to `withFiles`. */
export function withPlaceholders(
  { loaded }: Attachments,
  messages: ModelMessage[],
  earlier: FilePart[],
): { messages: ModelMessage[]; files?: FilePart[] } {
  const byContent = new Map<unknown, FilePart>();
  for (const part of loaded as FilePart[]) {
    const { name, media_type, file_id = "" } = part;
    byContent.set(new HistoryFile(part).url, { type: "file", url: referenceTo(file_id), name, media_type });
  }

  const byPlaceholder = new Map(earlier.map((reference) => [placeholderOf(reference), reference]));
  const files: FilePart[] = [];
  const stripped = mapItems(messages, (item) => {
    const reference =
      item.type === "text" ? byPlaceholder.get(item.text) : item.type === "file" && byContent.get(item.data);
    if (!reference) return item;
    files.push(reference);
    return { type: "text", text: placeholderOf(reference) };
  });

  return { messages: stripped, ...(files.length > 0 && { files }) };
}
