// G5 and G10: work ends, and fails only for a reason that the scenario has given it.

import {
  DAY_MS,
  DEFAULT_DEADLINE_DAYS,
  hasExpiredAgreement,
  hasUsedAgreement,
  isOpen,
  PLANNED,
} from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

function badValueBefore(history, entry, task) {
  const line = history
    .all("begun")
    .findLast((one) => one.index < entry.index && history.kindOf(one.op) === "bad" && (!task || one.task === task));
  const op = line && history.operation(line.op);
  return op && `${line.language}: ${op.value} as ${op.place}`;
}

export function* completion(history) {
  for (const entry of history.all("stuck")) {
    const [bad, task] = [badValueBefore(history, entry, entry.task), history.tasks.get(entry.task)];
    const cleanup = !task && entry.cleanups?.find(isOpen);
    if (cleanup) yield violation("G5 a cleanup did not run", entry, cleanup.op);
    else if (bad && task?.status === "in_progress") yield violation("G10 a bad value hung its task", entry, bad);
    else if (task?.retry_of && task.attempt === 0) yield violation("G5 a retry never started", entry, task.handler);
    else
      yield violation(
        "G5 an open task did not go on",
        entry,
        JSON.stringify(task, ["handler", "status", "waiting_for", "held_by"]),
      );
  }
  for (const entry of history.all("crashed")) {
    const bad = badValueBefore(history, entry);
    yield violation(bad ? "G10 a bad value crashed the worker" : "G5 the worker crashed", entry, bad ?? entry.message);
  }
  for (const entry of history.all("endless"))
    yield violation("G5 answers and retries did not finish the work", entry, "");
  for (const entry of history.all("dead end")) {
    const { refusal } = history.all("retry").find(({ task }) => task === entry.task);
    yield violation("G5 every retry of failed work was refused", entry, refusal);
  }
}

/** A sleep beyond the default deadline that a task, or one below it, was still in when that task expired. */
function interruptedSleep(history, { task, snapshot, previous }) {
  // One skip of the clock can pass both the end of a child's shorter sleep and its deadline. Such a child is checked by itself.
  const hasExpired = (id) => snapshot.tasks.some((one) => one.id === id && one.error?.type === "deadline_exceeded");
  const below = previous.tasks.filter(({ id }) => {
    const ancestry = history.ancestry(id);
    const between = ancestry.slice(0, ancestry.indexOf(task.id) + 1);
    if (between.slice(0, -1).some(hasExpired)) return false;
    return (
      between.length > 0 && between.every((one) => previous.tasks.some((other) => other.id === one && isOpen(other)))
    );
  });
  const lasts = (id, op) => {
    const begun = history.all("begun").find((line) => line.op === op.id && history.lineage(id).includes(line.task));
    return op.days > DEFAULT_DEADLINE_DAYS && begun.at + op.days * DAY_MS > snapshot.at;
  };
  return below.flatMap(({ id }) => history.openOperations(id, previous).filter((op) => lasts(id, op)))[0];
}

/** A retry from a call keeps the agreement that came before it, although the call's earlier child may have used that up. */
function keptUsedDeal(history, { task, snapshot }) {
  const lineage = history.lineage(task.id);
  const namesStep = (id) => ![undefined, "start"].includes(history.retryThatMade(id)?.from);
  const deals = history.runBefore(task.id, snapshot).filter(({ op, value }) => op.endsWith("/deal") && value);
  const usesDeal = (child) => deals.some(({ value }) => value.id === child.agreement_id);
  const users = [...history.tasks.values()].filter((child) => usesDeal(child) && child.parent_task_id !== task.id);
  const wasOpen = ({ id }) => snapshot.tasks.some((one) => one.id === id && isOpen(one));
  return lineage.some(namesStep) && users.some((child) => child.status === "completed" || wasOpen(child));
}

/** An agreement lasts a day, so it expires in any skip between the negotiation and the call. */
function outlivedDeal(history, { task, snapshot }) {
  const deal = history.runBefore(task.id, snapshot).findLast(({ op, value }) => op.endsWith("/deal") && value);
  const agreed = deal && history.all("returned").find(({ value }) => value?.id === deal.value.id);
  return Boolean(agreed) && history.actionsBetween(agreed, snapshot).includes("skip");
}

export function* deadlines(history) {
  for (const { task, snapshot } of history.firstSeen((one) => isOpen(one) && !one.deadline_at))
    yield violation("G5 an open task has no deadline", snapshot, task.handler);
}

export function* failures(history) {
  for (const seen of history.firstSeen(({ status, handler }) => status === "failed" && handler)) {
    const { task, snapshot } = seen;
    const { type, message, details } = task.error;
    const text = `${type}: ${message} ${details?.last_error?.message ?? ""}`;
    if (type === "deadline_exceeded") {
      // A handler that does not catch its child's expiry fails with that error, before its own deadline.
      const hasExpiredChild = snapshot.tasks.some((one) => one.parent_task_id === task.id && one.error?.type === type);
      if (hasExpiredChild && Date.parse(task.completed_at) < Date.parse(task.deadline_at)) continue;
      const sleep = interruptedSleep(history, seen);
      const who = sleep?.handler === task.handler ? "its own" : "a descendant's";
      if (sleep)
        yield violation(`G5 a task expired during ${who} long wait`, snapshot, `${task.handler} during ${sleep.id}`);
      continue;
    }
    // stops.mjs decides whether these have a cause.
    if (type === "strict_stop" || type === "replay_diverged" || history.wasEndedInHold(task.id)) continue;
    // On a slow machine, every try of a step with a short timeout can be too late.
    const canTimeOut = ({ handler, fault }) => handler === task.handler && fault === "timeout";
    if (/timed? ?out/i.test(text) && history.operations.some(canTimeOut)) continue;
    const isPassedOn = (child) => child.parent_task_id === task.id && ["failed", "cancelled"].includes(child.status);
    const hasLostItsTries = type === "tries_exhausted" && history.all("killed").length > 0;
    const namesAnotherRetry = task.retry_of && /\bfrom\b/.test(message);
    if (text.includes(PLANNED) || ["budget_spent", "input_expired"].includes(type)) continue;
    if (snapshot.tasks.some(isPassedOn) || hasLostItsTries || namesAnotherRetry) continue;
    if (hasUsedAgreement(task) && keptUsedDeal(history, seen)) continue;
    if (hasExpiredAgreement(task) && outlivedDeal(history, seen)) continue;
    const bad = badValueBefore(history, snapshot, task.id);
    if (history.changedLanguage(task.id, snapshot)) {
      if (!/language|python|typescript|rust/i.test(text))
        yield violation("G9 another language failed without naming the cause", snapshot, text);
    } else if (bad)
      yield violation("G10 a bad value failed a task whose handler catches errors", snapshot, `${bad}: ${text}`);
    else yield violation("G5 a task failed without a cause in its scenario", snapshot, `${task.handler}: ${text}`);
  }
}
