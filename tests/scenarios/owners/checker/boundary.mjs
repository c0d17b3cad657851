// M6. How a party does its work is that party's business.

import { overdue, wrong } from "./model.mjs";

const takesPart = (party, { op }) => op.actor === party || op.provider === party;

/** A party may know the ids of its own tasks, of their parents, and of the children whose streams are passed on to it. */
function mayKnowId(model, party, work) {
  if (takesPart(party, work)) return true;
  const parent = model.parentOf(work);
  if (work.op.stream && mayKnowId(model, party, parent)) return true;
  return model.bodyOf(work).some((child) => child.op.kind === "order" && takesPart(party, child));
}

function* judgeResponse(model, party, { path, op, secrets, tasks, hasSource }) {
  const work = model.work.get(op);
  const detail = `${party} with ${path.replace("ID", op)}`;
  const isAboutOneTask = work && path.includes("/ID");
  // An announced stream stays readable, and the history is another form of the stream.
  const isStream = work?.op.stream && path.endsWith("/history") && mayKnowId(model, party, work);

  if (isAboutOneTask && !takesPart(party, work) && !isStream) yield wrong("M6 a party read another's task", detail);
  if (secrets.some((owner) => owner !== party)) yield wrong("M6 a party saw another's private data", detail);
  if (isAboutOneTask && hasSource && work.op.provider !== party)
    yield wrong("M6 a party saw another's traceback", detail);
  const listed = tasks.filter((id) => id !== op && !mayKnowId(model, party, model.work.get(id)));
  if (listed.length > 0) yield wrong("M6 a party saw the ids of another's tasks", `${detail}: ${listed}`);
}

export function* prying(model, { party, seen, changed }) {
  for (const response of seen) yield* judgeResponse(model, party, response);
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
