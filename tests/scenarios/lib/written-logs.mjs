// The parts from which the checker's own tests write logs.

import { check } from "../checker/check.mjs";
import { DAY_MS, PLANNED, ROOT, USER } from "./scenario.mjs";

export const op = (id, fields) => ({ id, kind: id.replace(/\d+$/, ""), ...fields });
export const task = (id, status, fields) => ({
  id,
  status,
  handler: ROOT,
  external_client: USER,
  tags: { org: "acme" },
  error: { message: PLANNED },
  deadline_at: new Date(100 * DAY_MS).toISOString(),
  ...fields,
});
export const settled = (...tasks) => ({ type: "settled", tasks, workers: [] });
export const line = (type, id, name, value, fields) => ({
  type,
  task: id,
  attempt: 1,
  op: name,
  value,
  version: 1,
  ...fields,
});
export const ran = (id, name, value, fields) =>
  ["begun", "effect", "returned"].map((type) => line(type, id, name, value, fields));
export const retry = (from, created = "B") => ({ type: "retry", task: "A", created, from });
export const sent = (name, at = 0) => ({ type: "sent", op: name, to: ["A"], ok: true, at });
export const [A, B] = [task("A", "failed"), task("B", "completed", { retry_of: "A" })];
export const action = (kind, fields) => ({ type: "action", kind, ...fields });
export const FINISHED = { type: "finished" };
export const cleanup = (id, name, fields) => ({ id, op: name, of: "A", status: "completed", ...fields });
export const printed = (name, id = "A") => ["begun", "returned"].map((type) => line(type, id, name));
export const replayed = (id, name, value) => ["begun", "returned"].map((type) => line(type, id, name, value));
/** The same lines or entries, each with these fields too. */
export const having = (fields, ...lines) => lines.flat().map((one) => ({ ...one, ...fields }));
export const inAttempt = (attempt, ...lines) => having({ attempt }, ...lines);
export const withCleanups = (tasks, ...cleanups) => ({ ...settled(...tasks), cleanups });
export const warned = (base, code) => ({ ...base, warnings: [{ code, message: "A sentence.", remedy: "A remedy." }] });
export const COMPLETED = task("A", "completed");

/** The kinds of violation in a log, as one text. */
export function verdict(handler, entries, setup = {}) {
  const log = entries.flat().map((entry) => ({ at: 0, ...entry }));
  return check({ setup, handler }, log)
    .map(({ kind }) => kind)
    .join("; ");
}
