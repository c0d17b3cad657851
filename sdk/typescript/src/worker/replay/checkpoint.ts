// Converts a checkpoint into step records. Older libraries saved a task's progress in one JSON document, the
// checkpoint. This library stores one record for each operation, but must still resume the tasks that older libraries
// began.
//
// `StepRecord` in `records.ts` describes the fields that the conversion fills in.

import { asText, type Fields, type Part } from "../../client/values.js";
import { encodeResult } from "./encoding.js";
import { type RecordChanges, type RecordKind, type Records, ROOT, type StepRecord } from "./records.js";

interface CheckpointEntry {
  value?: unknown;
  error?: Fields;
  question?: string;
  digest?: string;
  answer?: Part;
  child?: string;
  text?: string;
  until?: number;
  message?: string;
  order?: number;
}

export interface Checkpoint {
  entries?: Record<string, CheckpointEntry>;
  marks?: Record<string, string>;
}

/** Captures the key of the enclosing scope, and the kind and name of the operation. */
const KEY = /^(.*#\d+|)\/(step|question|call|sleep|messages):?(.*?)#\d+(?:\/\d+)?$/s;

function recordFields(entry: CheckpointEntry | undefined): RecordChanges {
  if (!entry) return { status: "running" };
  const { value, error, question, digest, answer, child, text, until, message, order } = entry;
  if (message) return { kind: "message", status: "completed", result: value, state: { message } };
  if (question) {
    if (!answer) return { status: "waiting", question, digest };
    const kind = typeof answer.value === "boolean" ? "approval" : "question";
    return { kind, status: "completed", question, digest, ...encodeResult("an answer", answer) };
  }

  if (child) return { status: "waiting", child, state: text === undefined ? {} : { text } };
  if (until !== undefined) return { status: order ? "completed" : "waiting", state: { until } };
  if (!error) return { status: "completed", ...encodeResult("a result", value) };
  return { status: "caught", error: { message: error.message }, state: { thrown: asText(error) } };
}

/** Adds a record for each checkpoint entry that has none yet, and returns the new records. */
export function importEntries(
  records: Records,
  { entries = {} }: Checkpoint,
  attempt: number,
  now: number,
): StepRecord[] {
  function add(key: string): void {
    const [, parentKey = ROOT, kind, name = ""] = KEY.exec(key) ?? [];
    if (!kind || records.get(key)) return;
    add(parentKey);
    const order = entries[key]?.order;
    const times = { started_ms: now, ended_ms: order ? now : undefined, began: (order ?? 1) - 1, order };
    records.olderKeys.add(key);
    records.put(
      key,
      { kind: kind as RecordKind, name, tries: 1, attempt, ...times, ...recordFields(entries[key]) },
      parentKey,
    );
  }

  Object.keys(entries).forEach(add);
  return records.takePending();
}
