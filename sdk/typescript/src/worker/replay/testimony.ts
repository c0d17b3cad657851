// Remembers the last things that the server has confirmed to an attempt. A database failover can lose the newest
// commits. The worker shows the server this testimony when it reconnects, or when the server asks. The attempt continues
// only if the database still has everything.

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

/** Notes the events that a request's records have received. An event counts even if the request fails. */
export function noteRequest(seen: Seen, fields: Fields): void {
  for (const { event } of recordsOf(fields)) {
    if (event) seen.event_number = Math.max(event, seen.event_number ?? 0);
  }
}

export function noteAcknowledgement(seen: Seen, fields: Fields): void {
  // The server acknowledges an empty chunk without storing it.
  const key = fields.idempotency_key;
  if (typeof key === "string" && (fields.content || fields.part)) seen.chunk_key = key;

  const record = recordsOf(fields).at(-1);
  if (record) {
    seen.record_number = record.number;
    seen.record_revision = record.revision;
  }
}
