// Reads an event whose record has format 0 or 1. The handler may have passed the event to a step, which a replay finds
// by the hash of its arguments. So the handler must get the same event as before.

import type { StoredEvent } from "../worker/replay/event-queues.js";
import { decodeByGuessing } from "./guessed-charset.js";

/** Returns the event's body as text, and its query string. Returns `undefined` for a record of any other format. */
export function oldEventTexts(
  format: number,
  { text, headers, query }: StoredEvent,
  raw: Uint8Array,
): { text: string | undefined; query: string | undefined } | undefined {
  if (format === 0) return { text, query: undefined };
  if (format === 1) return { text: decodeByGuessing(raw, headers?.["content-type"]), query };
  return undefined;
}
