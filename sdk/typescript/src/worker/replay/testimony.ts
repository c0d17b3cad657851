// Lets the server check whether a database failover has lost any of a task's data.
//
// A failover can lose the newest writes, even if the server has acknowledged them. So each attempt (one run of the
// handler) remembers the latest chunk, step record, child task, answer and event that it knows the server has stored.
// This summary (`Seen`) is called the attempt's testimony.
//
// The worker sends the testimony when it reconnects, or when the server asks for it. The attempt continues only if the
// database still has everything that the testimony names.

import type { Fields } from "../../client/values.js";
import type { StepRecord } from "./records.js";

export interface Seen {
  chunk_key?: string;
  record_number?: number;
  record_revision?: number;
  child_id?: string;
  /** The question whose answer arrived last. */
  question_id?: string;
  event_number?: number;
}

const recordsOf = (fields: Fields): StepRecord[] => (fields.records as StepRecord[] | undefined) ?? [];

/**
 * Call this before sending a request. The request's step records may name events that the handler has received. The
 * highest event number goes into the testimony at once, because the handler has those events even if the request fails.
 */
export function noteRequest(seen: Seen, fields: Fields): void {
  for (const { event } of recordsOf(fields)) {
    if (event) seen.event_number = Math.max(event, seen.event_number ?? 0);
  }
}

export function noteAcknowledgement(seen: Seen, fields: Fields): void {
  // The server acknowledges an empty chunk without storing it. The testimony must not name such a chunk, because the
  // chunk would seem to have been lost.
  const key = fields.idempotency_key;
  if (typeof key === "string" && (fields.content || fields.part)) seen.chunk_key = key;

  const record = recordsOf(fields).at(-1);
  if (record) {
    seen.record_number = record.number;
    seen.record_revision = record.revision;
  }
}
