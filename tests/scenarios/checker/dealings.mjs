// G1, G3 and G5 between agents: messages, publications, negotiations and votes happen once, and end with their task.

import { BALLOT, FLOOR, idIn, nameOf, orphansIn } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

const NAMES = { message: "a message", publish: "a publication", vote: "a vote", call: "a negotiation" };

const resultsOf = (history, kind) => history.all("returned").filter(({ op }) => history.kindOf(op) === kind);

/** Whether time was skipped while the seller was away, so that what waited for it may have expired. */
function hasMissedTime(history, { index }) {
  let isAway = false;
  for (const entry of history.all("action", "finishing").filter((one) => one.index < index)) {
    if (entry.seller || entry.type === "finishing") isAway = entry.kind === "away";
    if (isAway && entry.kind === "skip") return true;
  }
  return false;
}

export function* duplicates(history) {
  // A retry opens a new negotiation in place of one that has ended with its task.
  const counts = ({ status, reason }) => status !== "open" && reason !== "its task has ended";
  const negotiations = history
    .all("settled")
    .flatMap(({ market, index }) => (market?.negotiations ?? []).filter(counts).map((one) => ({ ...one, index })));
  const seen = [...history.all("message", "publish", "vote"), ...negotiations];
  const repeats = history.all("retry").filter(({ from, created }) => from && created).length;
  const plainRetries = history.all("retry").filter(({ created }) => created).length - repeats;
  for (const op of history.operations.filter(({ kind }) => kind in NAMES)) {
    const runs = [...history.tasks.values()].filter((task) => task.handler === op.handler && !task.retry_of).length;
    const own = seen.filter((one) => one.op && idIn(one.op) === op.id);
    const distinct = own.filter((one) => own.find(({ id }) => id === one.id) === one);
    // A retry also replaces a negotiation that has expired. A crash does not.
    const expired = distinct.slice(0, -1).filter(({ status }) => op.kind === "call" && status === "expired").length;
    const surplus = distinct[runs + repeats + Math.min(expired, plainRetries)];
    if (surplus) yield violation(`G1 ${NAMES[op.kind]} was created twice`, surplus, op.id);
  }
}

export function* messages(history) {
  const isOfHandler = ({ op }) => history.operation(op)?.around.at(-1)?.kind === "message";
  const handled = history.all("returned").filter(isOfHandler);
  for (const effect of history.all("effect").filter(isOfHandler)) {
    if (handled.some(({ task, op, index }) => task === effect.task && op === effect.op && index < effect.index))
      yield violation("G1 a message was handled twice", effect, effect.op);
  }
  const [end] = history.all("finished");
  if (!end) return;
  // A message has the same id as the task that handles it.
  for (const { op, value: id } of resultsOf(history, "message")) {
    const status = history.all("message").findLast((message) => message.id === id)?.status;
    const last = history.runBefore(id, end).at(-1);
    if (!last && status && !["acknowledged", "rejected"].includes(status) && hasMissedTime(history, end)) continue;
    if (!last) yield violation("G3 a message was never handled", end, op);
    else if (status !== (last.type === "returned" ? "acknowledged" : "rejected"))
      yield violation("G3 a message's status is not its handler's outcome", end, `${op}: ${status}`);
  }
  for (const { op, release, index } of resultsOf(history, "publish")) {
    // A run that was interrupted may have sent its own data under the same key.
    const earlier = history.all("begun", "returned").filter((line) => line.op === op && line.index < index);
    const hasReturned = (line) => earlier.some((one) => one.type === "returned" && one.release === line.release);
    const releases = [release, ...earlier.filter((line) => !hasReturned(line)).map((line) => line.release)];
    const data = releases.map((one) => nameOf(history.operation(op), one));
    if (!history.all("publish").some((one) => data.includes(one.op)))
      yield violation("G3 a publication was lost", end, op);
  }
}

export function* outcomes(history) {
  for (const entry of resultsOf(history, "vote")) {
    const expected = history.operation(entry.op).abstains ? null : BALLOT;
    if (entry.value !== expected && !(entry.value === null && hasMissedTime(history, entry)))
      yield violation("G3 a vote's result does not match its ballots", entry, `${entry.op}: ${entry.value}`);
  }
  for (const entry of resultsOf(history, "deal").filter(({ value }) => !value)) {
    // A negotiation expires in any skip, whether it waits for a worker, a rule or a budget.
    const begun = history.all("begun").find(({ op }) => op === entry.op);
    const mayHaveExpired = history.actionsBetween(begun, entry).includes("skip");
    if (Number(history.operation(entry.op).atMost) >= Number(FLOOR) && !mayHaveExpired)
      yield violation("G5 a negotiation failed although its limit reached the floor", entry, entry.op);
  }
}

/** The server ends these in a later transaction than their task, so the run waits for that until it counts as stuck. */
export function* orphans(history) {
  for (const entry of history.all("stuck").filter(({ market }) => market)) {
    for (const { op } of orphansIn(entry.market, entry.tasks, history.operations))
      yield violation(`G5 ${NAMES[history.kindOf(op)]} outlived its task`, entry, op);
  }
}
