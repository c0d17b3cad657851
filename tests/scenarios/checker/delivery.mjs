// G3 and G4: what was acknowledged arrives, and what came first wins.

import { DAY_MS, isOpen, nameOf, QUESTIONS } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

const NAMES = { receive: "an event", callback: "a callback", ask: "an answer", approve: "an approval" };

/** A release that does not ask a question withdraws it, so the other release may have to ask it anew. */
const mayBeWithdrawn = ({ kind, change }) => QUESTIONS.includes(kind) && ["add", "remove", "reword"].includes(change);

/** The acknowledged event or answer that an operation of a task has a right to at the time of an entry. */
function owed(history, op, task, { index }) {
  const lineage = history.lineage(task);
  const isCarriedOver = (id) => {
    const earlier = history.tasks.get(id).retry_of;
    // A completed child whose steps were undone runs again from the earliest of them.
    const [undone] = history.tasks.get(earlier)?.status === "completed" ? history.undoneOperations(earlier) : [];
    const from = history.retryThatMade(id)?.from ?? undone?.id;
    if ([...history.tasks.values()].filter(({ retry_of }) => retry_of === earlier).length > 1) return false;
    if (op.kind === "approve" && history.tasks.get(earlier)?.status === "cancelled") return false;
    // A caller who starts over, or names the wait itself, may mean to wait for a new event.
    return !from || (op.kind === "receive" && from !== "start" && from !== op.id);
  };
  const reaches = (id) => lineage.includes(id) && lineage.slice(0, lineage.indexOf(id)).every(isCarriedOver);
  return history
    .all("sent")
    .find((sent) => sent.ok && sent.op === op.id && sent.index < index && sent.to.some(reaches));
}

export function* eventsAndAnswers(history) {
  for (const snapshot of history.all("settled")) {
    for (const task of snapshot.tasks.filter((one) => isOpen(one) && !one.hold)) {
      for (const op of history.openOperations(task.id, snapshot).filter(({ kind }) => kind in NAMES)) {
        const isEvent = op.kind === "receive" || op.kind === "callback";
        const waits = isEvent
          ? task.waiting_for?.includes("event")
          : task.questions?.some(({ prompt }) => prompt === op.id);
        const sent = waits && !mayBeWithdrawn(op) && owed(history, op, task.id, snapshot);
        if (!sent) continue;
        const retry = task.parent_task_id ? "a continued child" : "a retry";
        const lost = `G3 ${NAMES[op.kind]} did not reach ${sent.to.includes(task.id) ? "its task" : retry}`;
        yield violation(
          history.changedLanguage(task.id, snapshot) ? "G9 another language misread the records" : lost,
          snapshot,
          op.id,
        );
      }
    }
  }
  for (const sent of history.all("sent").filter(({ status }) => status >= 400)) {
    // A reassignment that starts over revokes the task's earlier URLs.
    const isIssued = ({ task, op, index }) => task === sent.to[0] && op === `${sent.op}/url` && index < sent.index;
    if (!history.all("returned").some(isIssued)) continue;
    const next = history.all("settled").find(({ index }) => index > sent.index);
    if (next?.tasks.some((task) => task.id === sent.to[0] && isOpen(task))) {
      yield violation("G3 the callback URL of an open task was refused", sent, sent.op);
    }
  }
}

export function* obsoleteQuestions(history) {
  for (const snapshot of history.all("settled")) {
    for (const task of snapshot.tasks.filter(({ waiting_for, hold }) => waiting_for?.length > 0 && !hold)) {
      const last = history.runBefore(task.id, snapshot).at(-1);
      const asked = history.openOperations(task.id, snapshot).map((op) => nameOf(op, last.release));
      for (const { prompt, task_id = task.id } of task.questions ?? []) {
        const op = history.operation(prompt);
        if (last && task_id === task.id && op && mayBeWithdrawn(op) && !asked.includes(prompt))
          yield violation("G5 a question that the handler no longer asks stayed open", snapshot, prompt);
      }
    }
  }
}

/** A task that starts over has no URL until its handler runs again, so no callback can end its earlier wait. */
export function* callbacksAfterRestarts(history) {
  for (const restart of history.all("retry").filter(({ isReassignment }) => isReassignment)) {
    const callback = history.openOperations(restart.task, restart).find(({ kind }) => kind === "callback");
    const snapshot = history.all("settled").find(({ index }) => index > restart.index);
    const task = history.taskAfter(restart.created, restart);
    if (callback && task?.waiting_for?.includes("event") && history.runBefore(task.id, snapshot).length === 0)
      yield violation("G5 a reassigned task waits for a callback whose URL is revoked", snapshot, callback.id);
  }
}

export function* filesAndPosts(history) {
  for (const entry of history.all("raised", "returned")) {
    const [kind, failed] = [history.kindOf(entry.op), entry.type === "raised"];
    const isPassedOn = () =>
      history.runBefore(entry.task, entry).some(({ type, value }) => type === "raised" && value === entry.value);
    // Requests fail while their task is being cancelled, and the check of budgets covers those.
    if (failed && (history.tasks.get(entry.task)?.status === "cancelled" || /budget/.test(entry.value))) continue;
    if (kind === "file" && (failed ? !isPassedOn() : entry.value !== entry.op)) {
      yield violation("G3 a handler could not read its file", entry, `${entry.op}: ${entry.value}`);
    }
    if (kind === "post" && failed) yield violation("G3 a post was refused", entry, `${entry.op}: ${entry.value}`);
  }
}

export function* laterTurns(history) {
  const [end] = history.all("finished");
  if (!end || history.all("erased", "deleted", "chat deleted").length > 0) return;
  const texts = [...history.tasks.values()].map(({ handler }) => handler);
  for (const { op } of history
    .all("returned")
    .filter((entry) => ["post", "remind"].includes(history.kindOf(entry.op)))) {
    if (!texts.includes(op)) yield violation("G3 a post or reminder never became a task", end, op);
  }
  const read = history
    .all("returned")
    .filter(({ op }) => history.kindOf(op) === "messages")
    .flatMap(({ value }) => value);
  for (const { task, value } of history.all("steered").filter(({ ok }) => ok)) {
    if (history.tasks.get(task)?.status !== "cancelled" && ![...texts, ...read].some((text) => text?.includes(value))) {
      yield violation("G3 a steering message was lost", end, value);
    }
  }
}

export function* retention(history) {
  const snapshots = history.all("settled");
  for (const [place, after] of snapshots.slice(1).entries()) {
    if (history.actionsBetween(snapshots[place], after).join() !== "skip") continue;
    for (const { id, handler } of snapshots[place].tasks.filter(isOpen)) {
      const task = after.tasks.find((one) => one.id === id);
      const isInRace = history.operation(handler ?? "")?.around.some(({ kind }) => kind === "race");
      const hasCause = isInRace || history.ancestry(id).some((above) => history.tasks.get(above)?.status === "failed");
      if (!task || (task.status === "cancelled" && !hasCause))
        yield violation("G3 retention ended open work", after, handler);
    }
  }
}

/**
 * The earliest and latest time at which each way out of a wait became ready. The times come from the order of the log
 * and from timers of whole days, so a slow machine only makes the intervals overlap, which gives no verdict.
 */
function readyTimes(history, op, task, parked) {
  const times = [];
  const begun = history.all("begun").find((line) => line.op === op.id && history.lineage(task).includes(line.task));
  if (op.days && begun)
    times.push({
      op,
      isTimer: true,
      from: begun.at + (op.days - 0.1) * DAY_MS,
      to: parked.at + (op.days + 0.1) * DAY_MS,
    });
  const sent = history
    .all("sent")
    .find((one) => one.ok && one.op === op.id && one.to.some((id) => history.lineage(task).includes(id)));
  const next = sent && history.all("settled").find(({ index }) => index > sent.index);
  if (sent) times.push({ op, from: sent.at, to: next && sent.to.includes(task) ? next.at : Infinity });
  const child = [...history.tasks.values()].find((one) => one.parent_task_id === task && one.handler === op.id);
  const ended = Date.parse(child?.completed_at);
  if (child?.status === "completed") times.push({ op, from: ended - 1, to: ended + 1 });
  return times;
}

export function* races(history) {
  for (const entry of history.all("returned").filter(({ op }) => ["race", "receive"].includes(history.kindOf(op)))) {
    const op = history.operation(entry.op);
    const isParked = (snapshot) =>
      snapshot.tasks.some(
        ({ id, waiting_for }) => id === entry.task && waiting_for?.some((what) => what !== "budget"),
      ) && history.openOperations(entry.task, snapshot).includes(op);
    const parked = history.all("settled").find((snapshot) => snapshot.index < entry.index && isParked(snapshot));
    if (!parked) continue;
    const times = (op.body ?? [op]).flatMap((branch) => readyTimes(history, branch, entry.task, parked));
    const hasWon = (time) =>
      op.body ? entry.value[0] === `${time.op.id}/branch` : Boolean(time.isTimer) === (entry.value === "timeout");
    const won = times.filter(hasWon);
    const earlier = won.length > 0 && times.find((time) => !hasWon(time) && won.every(({ from }) => time.to <= from));
    if (!earlier) continue;
    const timeout = earlier.isTimer
      ? "G4 an event that came after its timeout was received"
      : "G4 an event that came in time timed out";
    yield violation(
      op.body ? "G4 a later branch won a race" : timeout,
      entry,
      `${op.id} gave ${op.body ? entry.value[0] : entry.value}`,
    );
  }
}
