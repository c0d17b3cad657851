// G6, G7 and G8: derived work keeps its owner and limits, pages see only their share, and usage adds up.

import { BUDGET_TOKENS, isOpen, PLANNED, ROOT, USER } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";
import { isLifeOf } from "./restarts.mjs";

export function* inheritance(history) {
  const { sender, ifSpent } = history.scenario.setup;
  for (const { task, snapshot, previous } of history.firstSeen(() => true)) {
    const isSteering = task.handler?.startsWith("steer");
    const isRegenerated =
      task.handler === ROOT &&
      !task.retry_of &&
      previous.index >= 0 &&
      history.actionsBetween(previous, snapshot).includes("regenerate");
    const found = (what) =>
      violation(`G6 ${isSteering ? "a steering turn" : "derived work"} ${what}`, snapshot, task.handler);
    if (task.external_client !== USER) yield found("lost its end user");
    // A forwarded request has no token, and so no tags. Steering messages always have one.
    if ((sender !== "forwarded" || isSteering) && !task.tags?.org) yield found("lost its tags");
    const cause = (isSteering && "steer") || (isRegenerated && "regenerate");
    if (cause && task.claims?.cause && task.claims.cause !== cause) yield found("has the claims of another token");
    const usage = history.all("usage").find((entry) => entry.task === task.id);
    const needsBudget = ifSpent && (isSteering || (task.handler === ROOT && sender !== "forwarded"));
    if (needsBudget && usage && !usage.budget) yield found("has no budget");
  }
}

export function* controls(history) {
  const snapshotsAfter = ({ index }) => history.all("settled").filter((snapshot) => snapshot.index > index);
  for (const erased of history.all("erased")) {
    for (const snapshot of snapshotsAfter(erased)) {
      if (history.actionsBetween(erased, snapshot).some((kind) => kind === "say" || kind === "regenerate")) break;
      if (snapshot.tasks.length > 0)
        yield violation("G6 a task outlived its end user's erasure", snapshot, snapshot.tasks[0].handler);
    }
  }
  for (const cancel of history.all("cancel").filter(({ ok, descendants }) => ok && descendants)) {
    const [snapshot] = snapshotsAfter(cancel);
    // A child that was retried by itself keeps the place of the one that it retries.
    const isBelow = ({ parent_task_id: parent, retry_of } = {}) =>
      parent === cancel.task || (Boolean(parent ?? retry_of) && isBelow(history.tasks.get(parent ?? retry_of)));
    const left = snapshot?.tasks.find((task) => isOpen(task) && isBelow(task));
    if (left) yield violation("G6 cancelling a tree left a descendant open", snapshot, left.handler);
  }
  let isPaused = false;
  for (const entry of history.all("action", "rule", "finishing", "begun")) {
    if (entry.type === "finishing" || entry.rule === "single") isPaused = false;
    if (entry.type === "rule" && entry.rule === "pause") isPaused = true;
    if (entry.type === "begun" && entry.op.endsWith("/handler") && isPaused)
      yield violation("G6 a task ran during a pause", entry, entry.op);
  }
}

export function* deletions(history) {
  for (const entry of history.all("deleted", "erased", "chat deleted").filter(({ before, after }) => after < before))
    yield violation("G8 a deletion lowered the usage totals", entry, `${entry.before} became ${entry.after}`);

  for (const entry of history.all("deletion refused")) {
    const {
      type,
      tasks,
      cleanups = [],
    } = history.all("settled", "glimpse").findLast(({ index }) => index < entry.index);
    const isAtRest = type === "settled";
    if (isAtRest && !tasks.some(isOpen) && cleanups.every(({ status }) => status === "completed"))
      yield violation("G6 a deletion was refused although all work had ended", entry, entry.refusal);
  }
}

export function* busySchedules(history) {
  if (history.scenario.setup.entry !== "schedule") return;
  for (const { snapshot, previous } of history.firstSeen(({ handler, retry_of }) => handler === ROOT && !retry_of)) {
    const last = previous.tasks.findLast(({ handler, retry_of }) => handler === ROOT && !retry_of);
    const isBusy = (task) => isOpen(task) && history.lineage(task.id).includes(last?.id);
    const busy = snapshot.tasks.find(isBusy);
    if (busy)
      yield violation(`G6 a schedule ran beside ${busy.retry_of ? "the retry of " : ""}its last run`, snapshot, "");
  }
}

export function* pages(history) {
  const page = history.scenario.setup.sender === "forwarded" ? "a forwarded page" : "a page";
  for (const entry of history.all("page")) {
    if (entry.text.includes(PLANNED))
      yield violation(`G7 ${page} saw a handler's error`, entry, history.scenario.setup.entry);
    if (entry.text.includes("tool-approval-request"))
      yield violation(`G7 ${page} was offered a question for staff`, entry, "");
  }
  for (const entry of history.all("returned").filter(({ op, value }) => history.kindOf(op) === "approve" && !value)) {
    yield violation(`G7 ${page} answered a question for staff`, entry, entry.op);
  }
}

/** A task that starts over keeps its usage. */
function tokensOf(history, type, task, before = Infinity) {
  const lines = history
    .all(type)
    .filter((line) => isLifeOf(task, line.task) && line.op.endsWith("/use") && line.index < before);
  return lines.reduce((sum, { op }) => sum + history.operation(op).tokens, 0);
}

export function* usage(history) {
  for (const entry of history.all("usage")) {
    const [least, most] = ["returned", "begun"].map((type) => tokensOf(history, type, entry.task, entry.index));
    if (entry.tokens < least || entry.tokens > most)
      yield violation("G8 a task's usage is wrong", entry, `${entry.tokens} instead of ${least}`);
  }
  const changes = history
    .all("rule")
    .filter(({ name }) => name === "tokens")
    .slice(1);
  // Until time is skipped, the day and the month have the same usage.
  for (const change of changes.filter((one) => !history.actionsBetween({ index: 0 }, one).includes("skip"))) {
    if (change.before !== change.after)
      yield violation("G8 changing a rule changed its usage", change, `${change.before} became ${change.after}`);
  }
}

export function* budgets(history) {
  const { ifSpent, sender } = history.scenario.setup;
  for (const { task, snapshot } of history.firstSeen(({ error }) => error?.type === "budget_spent")) {
    const last = history.runBefore(task.id, snapshot).findLast(({ type }) => type === "begun");
    if (ifSpent === "fail" && last && ["post", "title"].includes(history.kindOf(last.op))) {
      yield violation("G8 a spent budget stopped a post or title", snapshot, last.op);
    }
  }
  if (ifSpent !== "fail" || sender === "forwarded") return;
  // A step with a wait inside it may have begun in an earlier attempt.
  for (const effect of history.all("effect").filter(({ op }) => history.kindOf(op) !== "group")) {
    const begun = history
      .runBefore(effect.task, effect)
      .findLast(({ op, type }) => op === effect.op && type === "begun");
    const top = history.tasks.get(history.ancestry(effect.task).at(-1));
    if (top?.handler === ROOT && tokensOf(history, "returned", effect.task, begun.index) >= BUDGET_TOKENS) {
      yield violation("G8 a step began after the budget was spent", effect, effect.op);
    }
  }
}
