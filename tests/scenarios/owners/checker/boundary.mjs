// M6. How a party does its work is that party's business.

import { overdue, wrong } from "./model.mjs";

const takesPart = (party, { op }) => op.actor === party || op.provider === party;

/** The history is another form of a task's stream, and the console's page includes the history. */
const showsStream = (path) => /^\/tasks\/ID\/(stream|history)$|^\/admin\/tasks\/ID$/.test(path);

/** A party knows the ids of its own tasks and of their parents. */
function mayKnowId(model, party, work) {
  return takesPart(party, work) || model.bodyOf(work).some((child) => takesPart(party, child));
}

/** `announced` has the streamed children that are named in the streams which the party has read. */
function* judgeResponse(model, party, { path, op, secrets, tasks, hasSource }, announced) {
  const detail = `${party} with ${path.replace("ID", op)}`;
  if (secrets.some((owner) => owner !== party)) yield wrong("M6 a party saw another's private data", detail);

  const isKnown = (id) => mayKnowId(model, party, model.work.get(id)) || (showsStream(path) && announced.has(id));
  const listed = tasks.filter((id) => id !== op && !isKnown(id));
  if (listed.length > 0) {
    yield wrong("M6 a party saw the ids of another's tasks", `${detail}: ${listed}`);
  }
  if (!path.includes("/ID")) return;

  const work = model.work.get(op);
  const isAnnouncedStream = path.endsWith("/stream") && announced.has(op);
  if (!takesPart(party, work) && !isAnnouncedStream) yield wrong("M6 a party read another's task", detail);
  if (hasSource && work.op.provider !== party) yield wrong("M6 a party saw another's traceback", detail);
}

export function* prying(model, { party, seen, changed }) {
  const streams = seen.filter(({ path }) => showsStream(path));
  const named = streams.flatMap(({ op, tasks }) => tasks.filter((id) => id !== op));
  const announced = new Set(named.filter((id) => model.work.get(id).op.stream));
  for (const response of seen) yield* judgeResponse(model, party, response, announced);
  for (const { op, route } of changed)
    yield wrong("M6 a party changed another's task", `${party} with ${route} on ${op}`);
}

/** Whatever the buyer does to a task, the cleanup that the seller has deferred is submitted. */
export function* cleanups(model) {
  for (const cleanup of model.tasks.filter(({ op, lines }) => op.kind === "cleanup" && lines.returned)) {
    const isDue = !model.parentOf(cleanup).isOpen && !model.clientOf(cleanup).gone;
    if (isDue && !cleanup.hasTask) yield overdue("M6 a seller's cleanup was lost", cleanup.id);
  }
}
