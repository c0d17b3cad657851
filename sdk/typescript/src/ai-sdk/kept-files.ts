// Keeps the content of stored files out of the messages that a turn keeps, and puts it back.
//
// A kept message has a note in place of each file, and the state lists the files. A note stays if its file was deleted or is
// beyond the history's budget, and a library that does not know the list still reads valid messages.

import type { ModelMessage, UserContent } from "ai";
import type { Attachments } from "../client/attachments.js";
import { referenceTo } from "../client/file-values.js";
import { File } from "../client/files.js";
import type { FilePart } from "../client/parts.js";

type Item = Exclude<UserContent, string>[number];

const noteOf = (reference: FilePart): string => new File(reference).note.replace(/not shown]$/, "no longer shown]");

const mapItems = (messages: ModelMessage[], change: (item: Item) => Item): ModelMessage[] =>
  messages.map((message) =>
    message.role === "user" && typeof message.content !== "string"
      ? { ...message, content: message.content.map(change) }
      : message,
  );

/** `files` has a reference for each note, in their order. */
export async function withFiles(
  attachments: Attachments,
  messages: ModelMessage[],
  files: FilePart[],
): Promise<ModelMessage[]> {
  const notes = files.map(noteOf);
  const parts = structuredClone(files);
  await attachments.load(parts);
  let next = 0;
  return mapItems(messages, (item) => {
    const part = item.type === "text" && item.text === notes[next] ? parts[next++] : undefined;
    if (!part?.file_id) return item;
    const { url, mediaType, name } = new File(part);
    return { type: "file", data: url, mediaType, ...(name && { filename: name }) };
  });
}

/** `earlier` are the files that `withFiles` was given. */
export function withNotes(
  { loaded }: Attachments,
  messages: ModelMessage[],
  earlier: FilePart[],
): { messages: ModelMessage[]; files?: FilePart[] } {
  const byContent = new Map<unknown, FilePart>();
  for (const part of loaded as FilePart[]) {
    const { name, media_type, file_id = "" } = part;
    byContent.set(new File(part).url, { type: "file", url: referenceTo(file_id), name, media_type });
  }
  const byNote = new Map(earlier.map((reference) => [noteOf(reference), reference]));
  const files: FilePart[] = [];
  const kept = mapItems(messages, (item) => {
    const reference = item.type === "text" ? byNote.get(item.text) : item.type === "file" && byContent.get(item.data);
    if (!reference) return item;
    files.push(reference);
    return { type: "text", text: noteOf(reference) };
  });
  return { messages: kept, ...(files.length > 0 && { files }) };
}
