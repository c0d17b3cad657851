// A curious and greedy party reads everything around an order, and tries to change what is not its own.

import { isOpen } from "../lib/scenario.mjs";
import { lineageOf } from "./market.mjs";

const READS = [
  "",
  "/steps",
  "/steps/1",
  "/logs",
  "/cleanups",
  "/history",
  "/stream",
  "/timeline",
  "/usage",
  "/events",
  "/messages",
];
const LISTS = ["/tasks?descendants=true&limit=100", "/admin/tasks?limit=100", "/questions"];
/** A traceback or a stack names the file of the workers' program. */
const SOURCE_FILE = /traders\.(py|mjs|rs)/;

/** The requests about a task that a party must not get through with. */
function forbiddenRequests(party, { actor, provider }, task) {
  const answers = (task.questions ?? []).map(({ id }) => ({ question: id, value: "no" }));
  const requests = [];
  if (actor !== party.name) {
    requests.push(["POST /cancel", {}], ["POST /accept", {}], ["POST /retry", {}], ["DELETE "]);
    requests.push(["POST /events", { name: "go", body: null }]);
  }
  if (provider !== party.name) {
    requests.push(["PUT /complete", { output: "mine" }]);
    if (answers.length > 0) requests.push(["POST /answers", { answers }]);
  }
  return requests;
}

/** @param {import("./run.mjs").MarketRun} run */
export async function pry(run, { order }, party) {
  const root = lineageOf(run.operations.get(order)).at(-1);
  const tree = [...run.operations.values()].filter((op) => lineageOf(op).includes(root) && run.tasks.has(op.id));
  const seen = [];

  async function read(path, credential, op) {
    const { ok, text } = await run.request(`GET ${path.replace("ID", run.tasks.get(op)?.id)}`, undefined, credential);
    if (!ok) return;
    seen.push({
      path,
      op,
      secrets: [...run.parties.values()].filter(({ secret }) => text.includes(secret)).map(({ name }) => name),
      tasks: tree.filter(({ id }) => text.includes(run.tasks.get(id).id)).map(({ id }) => id),
      hasSource: SOURCE_FILE.test(text),
    });
  }

  for (const path of LISTS) await read(path, party.asOwner);
  const changed = [];
  for (const op of tree) {
    for (const path of READS) await read(`/tasks/ID${path}`, party.asTrader, op.id);
    // The events of an open task's stream would not end.
    const asEvents = { ...party.asTrader, headers: { accept: "text/event-stream" } };
    if (!isOpen(run.tasks.get(op.id))) await read("/tasks/ID/stream", asEvents, op.id);
    await read("/admin/tasks/ID", party.asOwner, op.id);
    await read("/tasks?parent_task_id=ID", party.asTrader, op.id);

    const task = run.tasks.get(op.id);
    for (const [route, body] of forbiddenRequests(party, op, task)) {
      const { ok } = await run.request(route.replace(" ", ` /tasks/${task.id}`), body, party.asTrader);
      if (ok) changed.push({ op: op.id, route: route.trim() });
    }
  }
  run.note("pried", { party: party.name, seen, changed });
}
