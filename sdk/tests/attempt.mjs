// Runs one attempt of a handler on a transport that accepts everything.

import { Attempt } from "../typescript/dist/worker/attempt/attempt.js";
import { callHandler } from "../typescript/dist/worker/runtime/consumer.js";
import { supervise } from "../typescript/dist/worker/attempt/supervisor.js";
import { createWorkerTask } from "../typescript/dist/worker/task.js";

/** The handler gets the attempt as its second argument. `end` is the last request, and `completed` names the records. */
export async function runAttempt(handler, { middleware, timeoutMs } = {}) {
  const sent = [];
  const send = async (action, fields) => sent.push({ action, ...fields });
  const transport = { send, needsSlot: true, containsUncaught: true, reportFailure() {} };
  const attempt = new Attempt(transport, { task: { id: "task" }, attempt: 1, last_seq: 0 });
  const registration = { capability: "job", handler: (task) => handler(task, attempt), middleware };
  const task = createWorkerTask(attempt);
  await supervise(attempt, () => callHandler(registration, task), timeoutMs);
  const records = sent.flatMap(({ records = [] }) => records);
  return {
    end: sent.at(-1),
    text: sent.map(({ content }) => content).join(""),
    completed: records.filter(({ status }) => status === "completed").map(({ name }) => name),
    stopReason: task.stopReason,
  };
}
