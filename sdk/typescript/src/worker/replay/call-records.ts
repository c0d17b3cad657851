// Keeps a call's record true while its child is requested. No child may exist before a record says so. Otherwise a
// replay could not notice a changed input after a crash.

import type { Records, StepRecord } from "./records.js";

/** Whether a child or a recorded rejection may depend on the call's input. */
export function isBinding(record: StepRecord | undefined): record is StepRecord {
  if (!record) return false;
  const { status, child, state } = record;
  return status !== "withdrawn" || Boolean(child ?? state?.requested ?? state?.rejected);
}

export function noteRequest(records: Records, key: string, writeRunning: () => void): void {
  const record = records.get(key);
  if (!isBinding(record)) return writeRunning();
  // The status stays, because the server and a replay build the request from it.
  if (record.status !== "running") records.put(key, { state: { ...record.state, requested: true } });
}

/** Call this if the request was not sent, was refused, or has had its child cancelled. */
export function noteNoChild(records: Records, key: string): void {
  const record = records.get(key);
  const { requested, ...state } = record?.state ?? {};
  if (record?.status === "running") records.put(key, { status: "withdrawn" });
  else if (requested) records.put(key, { state });
}
