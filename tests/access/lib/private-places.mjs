// Puts a marked word into every private place of a task, as a worker without a library does.

import { STEP, act, answers, write } from "../../harness/conversations.mjs";
import { logLine, record } from "../../harness/step-records.mjs";

/** Nobody serves this capability, so its tasks stay open. */
const UNSERVED = "unserved";
export const PUBLIC_TEXT = "Working on it";

/** Fills the places that only the worker's own side may read. Returns the id of a child. */
export async function plantWork(fleet, worker, claim, word) {
  const { task, attempt } = claim;
  const post = (path, body) => fleet.ok(worker.agent, `POST /${task.id}/${path}`, body);
  const step = record(1, word("stepname"), { result: word("stepresult") });
  const failedStep = record(2, word("failedstep"), { status: "failed", error: { message: word("steperror") } });

  await write(worker, claim, PUBLIC_TEXT);
  await act(worker, "stream_chunk", claim, { part: STEP, checkpoint: word("checkpoint") });
  await act(worker, "renew", claim, {
    records: [step, failedStep],
    logs: [logLine(word("log"))],
    warnings: [{ code: "planted", message: word("warning"), remedy: word("remedy") }],
  });
  await post("cleanups", { attempt, step: word("cleanupstep"), capability: UNSERVED, input: word("cleanupinput") });
  const child = { capability: UNSERVED, parent_task_id: task.id, input: word("childinput") };
  return (await fleet.ok(worker.agent, "POST", child)).id;
}

/** Parks the task on a question that is not for its end user or buyer. */
export function askStaff(worker, claim, to, word) {
  const schema = { type: "string", description: word("schema") };
  const question = { id: "staff", kind: "input", to, prompt: word("question"), schema };
  return act(worker, "release", claim, { questions: [question] });
}

export function answerAsStaff(fleet, staff, { task }, word) {
  return fleet.ok(staff, `POST /${task.id}/answers`, answers("staff", word("answer")));
}

/** Fails one try with what a library reports for an uncaught exception. */
export function failTry(worker, claim, word, { retry }) {
  const prefix = retry ? "earlier" : "last";
  const details = { traceback: word(`${prefix}traceback`), step: word(`${prefix}step`) };
  const error = { type: "ConnectionError", message: word(`${prefix}error`), details };
  return act(worker, "fail", claim, { error, retry, ...(retry && { retry_in_ms: 0 }) });
}
