// Converts a checkpoint into step records of format 0. Before there were records, the library saved a task's progress in
// one JSON document, the checkpoint.
//
// `StepRecord` in `records.ts` describes the fields that the conversion fills in. The format number does not tell a
// converted record from other records of format 0, so the checks below look at its fields.

import { asText, type Fields, type Part } from "../client/values.js";
import { encodeResult } from "../worker/replay/encoding.js";
import {
  type RecordChanges,
  type RecordKind,
  type Records,
  type RecordState,
  ROOT,
  type StepRecord,
} from "../worker/replay/records.js";
import type { Scope } from "../worker/replay/scope.js";

interface ConvertedState extends RecordState {
  /** The child's text, if the call had ended when the checkpoint was saved. */
  text?: string;
}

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

  if (child) {
    const state: ConvertedState = text === undefined ? {} : { text };
    return { status: "waiting", child, state };
  }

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
    records.setOrigin(key, {});
    records.put(
      key,
      { kind: kind as RecordKind, name, tries: 1, attempt, ...times, ...recordFields(entries[key]) },
      parentKey,
    );
  }

  Object.keys(entries).forEach(add);
  return records.takePending();
}

/**
 * Whether the record of a step or a call was converted. Such a record has no digest and no output, and the server does
 * not report the outcome of its child.
 */
export const isConverted = ({ digest }: StepRecord): boolean => digest === undefined;

/** Returns the child's text if the record is of a call that had ended in the checkpoint. */
export const textOfEndedCall = (record: StepRecord | undefined): string | undefined =>
  (record?.state as ConvertedState | undefined)?.text;

/** Whether a restored operation is a call that had ended in the checkpoint. Its record waits, but has an `order`. */
export const hasEndedInCheckpoint = ({ operation, order }: Scope): boolean =>
  operation.kind === "call" && order !== undefined;
