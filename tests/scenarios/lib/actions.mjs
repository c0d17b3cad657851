// What users and operators do to a scenario's work. An action whose target does not exist does nothing.

import { writeFile } from "node:fs/promises";
import { sleep, until } from "../../harness/server.mjs";
import { CHAT, decline, sendFirstMessage, TAGS, tokenFor } from "./page.mjs";
import {
  BUDGET_TOKENS,
  dependsOnClock,
  differsByRelease,
  FUNDS,
  failedToMatch,
  flatten,
  hasExpiredAgreement,
  hasUsedAgreement,
  idIn,
  isChat,
  isOpen,
  isOverPaidBudget,
  isTurn,
  languageNamedBy,
  nameOf,
  PLANNED,
  ROOT,
  SCHEDULE_MS,
  STEP_TIMEOUT_MS,
  USER,
} from "./scenario.mjs";
import { GIVE_UP_MS } from "./world.mjs";

const FOR_USER = `?external_client=${USER}`;
const ROUNDS_MAX = 40;
const REACH_ROUNDS_MAX = 6;
/** A slow step goes on for this long after its cancellation or timeout, so that a cleanup or its next try can overtake it. */
const SLOW_STEP_MS = 1_000;
/** Rules with the same name replace each other. */
const RULES = {
  pause: ["running", { running: 0 }],
  single: ["running", { running: 1 }],
  fair: ["fair", { per: "org", fair: true }],
  day: ["tokens", { use: { tokens: 4 }, every: "day", then: "wait" }],
  month: ["tokens", { use: { tokens: 4 }, every: "month", then: "wait" }],
};

const tasksOf = (run, handler) => run.tasks.filter((task) => task.handler === handler);
const canBeRetried = ({ status }) => status === "failed" || status === "cancelled";
const parentOf = (run, task) => run.tasks.find(({ id }) => id === task.parent_task_id);
const isInTree = (run, top, task) => task === top || (task !== undefined && isInTree(run, top, parentOf(run, task)));
const hasRetry = (run, task) => run.tasks.some(({ retry_of }) => retry_of === task.id);
const openTurn = (run) => run.tasks.find((task) => isOpen(task) && isTurn(task));
export const asClientOf = (run, task) => ({ ...run.owner, agent: task.client_agent_id });
const post = (run, task, route, body) => run.request(`POST /tasks/${task.id}/${route}`, body, asClientOf(run, task));

export async function submit(run) {
  const { setup } = run.scenario;
  const budget = setup.ifSpent
    ? { budget: { tokens: BUDGET_TOKENS, "@paid": setup.paid }, if_spent: setup.ifSpent }
    : {};
  const task = { capability: "script", input: { text: ROOT }, tags: TAGS, ...budget };
  if (setup.rule) await ACTIONS.rule(run, setup);
  if (isChat(setup)) {
    const [app] = await run.ok("GET /apps", undefined, run.owner);
    const settings = { ...app.end_users, task: budget, turns_per_minute: 1_000 };
    await run.ok(`PATCH /apps/${app.id}`, { end_users: settings }, run.owner);
    const { ok, status } = await sendFirstMessage(run, ROOT);
    if (!ok) throw new Error(`the first message got the status ${status}`);
  } else if (setup.entry === "schedule") {
    await run.ok(`PUT /schedules/${ROOT}${FOR_USER}`, { every_ms: SCHEDULE_MS, if_busy: "skip", task });
    await run.ok(`POST /schedules/${ROOT}/run${FOR_USER}`, {});
  } else {
    await run.ok("POST /tasks", { ...task, external_client: USER });
  }
}

/** The number or name of the step that an operation has recorded, and how many steps that fits. */
async function findStep(run, task, op, byName) {
  // A buyer does not see a seller's steps.
  const reader = task.capability === run.market?.name ? run.market.seller : run.owner;
  const steps = await run.ok(`GET /tasks/${task.id}/steps?limit=100`, undefined, reader);
  const isChild = (id) => op.startsWith("call") && tasksOf(run, op).some((child) => child.id === id);
  const operation = run.operations.find(({ id }) => id === op);
  const names = operation ? [op, nameOf(operation, "new")] : [];
  const step = steps.find(({ name, child_task_id }) => names.includes(name) || isChild(child_task_id));
  return byName ? [step?.name, steps.filter(({ name }) => name === step?.name).length] : [step?.number];
}

async function retry(run, task, { from: point, byName, byOperator } = {}) {
  const [from, matches] = point && point !== "start" ? await findStep(run, task, point, byName) : [point];
  // The entry comes first, because the retry may run before the response arrives.
  const entry = run.note("retry", { task: task.id, from: from === undefined ? undefined : point, matches });
  if (task.hold) entry.wasHeld = true;
  const { ok, data, error } = byOperator
    ? await run.request(`POST /admin/tasks/${task.id}/retry`, { from }, { token: run.world.node.adminToken })
    : await post(run, task, "retry", { from });
  if (ok && !data.id) throw new Error(`the response names no retry: ${JSON.stringify(data)}`);
  Object.assign(entry, { created: data?.id, refusal: error?.message });
  return ok;
}

/** After a refusal, tries what a person would try next: starting over, and then the tasks above. */
async function retrySomehow(run, task, options) {
  if (await retry(run, task, options)) return;
  if (run.tasks.some(isOpen)) return;
  for (let above = task; above; above = parentOf(run, above)) {
    if (hasRetry(run, above)) return;
    if (above !== task && (await retry(run, above))) return;
    if (await retry(run, above, { from: "start" })) return;
  }
  run.note("dead end", { task: task.id });
}

/** Cancels the task of a slow step, or the topmost open task above it. */
async function cancelDuringStep(run, { cancelsAll, next }, taskId, killWorker) {
  let task = (await run.readTasks()).find((one) => one.id === taskId);
  while (task && cancelsAll && parentOf(run, task) && isOpen(parentOf(run, task))) task = parentOf(run, task);
  if (!task) return;

  const entry = run.note("cancel", { task: task.id });
  entry.ok = (await post(run, task, "cancel", {})).ok;
  if (next === "kill") await killWorker();
  if (next === "retry" && entry.ok && !(await retry(run, task))) await retry(run, task, { from: "start" });
}

/** Cancels a slow step or lets it time out, and lets the step's function finish afterwards. */
export async function interrupt(run, op, taskId, killWorker) {
  run.note("action", { kind: "interrupt", op: op.id });
  await (op.fault === "timeout" ? sleep(STEP_TIMEOUT_MS) : cancelDuringStep(run, op, taskId, killWorker));
  await sleep(SLOW_STEP_MS);
  run.note("released", { op: op.id });
  await writeFile(run.project.home.file(`gate-${op.id}`), "");
}

/** Sends a deletion, and notes its outcome with the owner's usage totals before and after it. */
async function sendDeletion(run, type, route, credential, fields) {
  const readTokens = async () => Number((await run.ok("GET /usage", undefined, run.owner))[0]?.amounts.tokens ?? 0);
  const before = await readTokens();
  const hasEnded = async () => {
    const response = await run.request(route, undefined, credential);
    return response.status !== 202 && response;
  };
  const { status, error } = await until(route, hasEnded, GIVE_UP_MS);
  if (status === 200) run.note(type, { ...fields, before, after: await readTokens() });
  if (status === 409) run.note("deletion refused", { ...fields, refusal: error.message });
}

async function answer(run, task, { id, kind, prompt }) {
  const value = kind === "approval" ? true : `answer${run.log.length}`;
  const textVaries = run.operations.some((op) => op.kind === "write" && op.reference);
  const seen = textVaries ? await run.textOf(task) : undefined;
  const entry = run.note("sent", { op: prompt, to: [task.id], value, seen });
  entry.ok = (await post(run, task, "answers", { answers: [{ question: id, value }] })).ok;
}

const ownQuestions = (task) => (task.questions ?? []).filter(({ task_id = task.id }) => task_id === task.id);

/** A task that was retried passes an event on to its retry, so the event has no recipient if that retry was cancelled. */
function getsTaggedEvents(run, task) {
  const mayContinue = isOpen(task) || [task, parentOf(run, task)].some((one) => one?.status === "failed");
  const retries = run.tasks.filter(({ retry_of }) => retry_of === task.id);
  return mayContinue && (retries.length === 0 || retries.some((retry) => getsTaggedEvents(run, retry)));
}

async function sendEvent(run, task, op, byTags) {
  const event = { name: op.id, body: `event${run.log.length}` };
  const note = (tasks) => run.note("sent", { op: op.id, to: tasks.map(({ id }) => id), value: event.body });
  if (op.kind === "callback") {
    const url = run.log.findLast((one) => one.type === "returned" && one.op === `${op.id}/url` && one.task === task.id);
    if (!url) return;
    const entry = note([task]);
    const { status } = await run.world.node.request("POST", new URL(url.value).pathname, { body: event.body });
    Object.assign(entry, { ok: status < 300, status });
  } else if (byTags && task.tags?.org) {
    const entry = note(tasksOf(run, op.handler).filter((one) => getsTaggedEvents(run, one)));
    entry.ok = (await run.request("POST /events", { ...event, tags: TAGS })).ok;
  } else {
    const entry = note([task]);
    entry.ok = (await post(run, task, "events", event)).ok;
  }
}

/** The events that a task has begun to wait for, and that were not sent to it yet. */
function awaitedEvents(run, task) {
  const lastOf = (id) =>
    run.log.findLast((one) => one.op === id && (one.task === task.id || (one.ok && one.to?.includes(task.id))));
  const isAwaited = ({ id, kind }) => ["receive", "callback"].includes(kind) && lastOf(id)?.type === "begun";
  return task.waiting_for?.includes("event") ? flatten(run.scenario.handler).filter(isAwaited) : [];
}

const needsCaller = (run, task) =>
  isOpen(task) && (ownQuestions(task).length > 0 || awaitedEvents(run, task).length > 0 || waitsForBudget(run, task));
const waitsForBudget = (run, task) => run.scenario.setup.ifSpent === "wait" && task.waiting_for?.includes("budget");

/** @type {Record<string, (run: import("./run.mjs").Run, action: object) => unknown>} */
export const ACTIONS = {
  /** Answers, retries and skips time until a handler has begun an operation. */
  async reach(run, { op }) {
    const isThere = () => run.log.some((entry) => entry.type === "begun" && entry.op === op);
    if (!flatten(run.scenario.handler).some(({ id }) => id === op)) return;
    for (let round = 0; round < REACH_ROUNDS_MAX && !isThere() && (await advance(run)); round += 1) await run.settle();
  },
  /** Gives each waiting task one thing that it waits for. */
  async proceed(run) {
    for (const task of run.tasks.filter((one) => needsCaller(run, one))) {
      const [[question], [event]] = [ownQuestions(task), awaitedEvents(run, task)];
      if (question) await answer(run, task, question);
      else if (event) await sendEvent(run, task, event);
      else {
        let top = task;
        while (parentOf(run, top)) top = parentOf(run, top);
        run.note("budget raised");
        const budget = { tokens: 1_000, "@paid": run.scenario.setup.paid && FUNDS };
        await run.request(`PUT /tasks/${top.id}/budget`, { budget }, asClientOf(run, top));
      }
    }
  },
  /** Sends an operation its event, callback or answer, whether or not its task is ready for it. */
  async send(run, { op: id, byTags }) {
    const op = flatten(run.scenario.handler).find((one) => one.id === id);
    const task = op && tasksOf(run, op.handler).at(-1);
    if (!task) return;
    const question = ownQuestions(task).find(({ prompt }) => idIn(prompt) === id);
    if (question) await answer(run, task, question);
    else if (op.kind === "receive" || op.kind === "callback") await sendEvent(run, task, op, byTags);
  },
  advance,
  skip: (run) => run.world.skip(),
  async retry(run, { task: handler, original, ...options }) {
    const task = tasksOf(run, handler)
      .filter((one) => canBeRetried(one) || one.hold)
      .at(original ? 0 : -1);
    if (task) await retrySomehow(run, task, options);
  },
  async cancel(run, { task: handler, descendants }) {
    const task = tasksOf(run, handler).at(-1);
    if (!task) return;
    const entry = run.note("cancel", { task: task.id, descendants });
    entry.ok = (await post(run, task, "cancel", { descendants })).ok;
  },
  /** Kills the worker that prints the last of so many more lines. Another takes its place. */
  kill: (run, { afterLines }) => (run.linesUntilKill = afterLines),
  /** Does the same with SIGTERM. */
  drain: (run, { afterLines }) => (run.linesUntilDrain = afterLines),
  away: (run, { seller }) => (seller ? run.market?.worker.stop() : run.stopWorkers()),
  back: (run, { seller }) => (seller ? run.market?.worker.start() : run.startWorkers()),
  /** Version 2 continues version 1, so a deploy of version 1 is a rollback. */
  deploy: (run, { version, language = run.scenario.language }) => run.deploy({ version, language }),
  /** Deploys the release with the scenario's changes. The version stays the same, as if nobody had noticed the risk. */
  change: (run, { beside }) => (beside ? run.deployBeside("new") : run.deploy({ release: "new" })),
  rollback: (run, { beside }) => (beside ? run.deployBeside("old") : run.deploy({ release: "old" })),
  async reassign(run, { task: handler, from, toFirstAgent }) {
    const task = tasksOf(run, handler).findLast(isOpen);
    if (!task) return;
    const firstAgent = async () => (await run.ok("GET /agents/me", undefined, { key: run.project.env.MUSTER_KEY })).id;
    const provider_agent_id = await (toFirstAgent ? firstAgent() : run.colleague.register());
    const entry = run.note("reassign", { task: task.id, from });
    const { ok, data, error } = await post(run, task, "reassign", { provider_agent_id, from });
    Object.assign(entry, { ok, lastAttempt: data?.attempt, refusal: error?.message });
    if (ok && !toFirstAgent) run.colleague.hasWork = true;
    if (run.hasWorker) await run.startWorkers();
  },
  async rule(run, { rule }) {
    const [name, limits] = RULES[rule];
    const used = async () => Number((await run.ok(`GET /rules/${name}`)).in_use?.used?.tokens ?? 0);
    const before = run.rules.has(name) ? await used() : undefined;
    await run.ok(`PUT /rules/${name}`, { match: { user: USER }, ...limits });
    run.rules.set(name, rule);
    run.note("rule", { name, rule, before, after: await used() });
  },
  async delete(run, { task: handler, newest }) {
    const task = tasksOf(run, handler).at(newest ? -1 : 0);
    if (task) await sendDeletion(run, "deleted", `DELETE /tasks/${task.id}`, run.owner, { task: task.id });
  },
  erase: (run) => sendDeletion(run, "erased", `DELETE /external-clients/${USER}`),
  deleteChat: (run) => sendDeletion(run, "chat deleted", `DELETE /conversations/${CHAT}${FOR_USER}`),
  async say(run, { ifBusy, times = 1 }) {
    if (!isChat(run.scenario.setup)) return;
    const token = await tokenFor(run, "say");
    for (let sent = 0; sent < times; sent += 1) {
      const turn = { capability: "script", message: "say", if_busy: ifBusy };
      const entry = run.note("said");
      entry.ok = (await run.request(`POST /conversations/${CHAT}/turns`, turn, { token })).ok;
    }
  },
  async steer(run) {
    const task = openTurn(run);
    // While the turn asks for input, a message is the answer. A held turn has no handler to steer.
    if (!task || task.hold || task.questions?.some(({ kind }) => kind === "input")) return;
    const entry = run.note("steered", { task: task.id, value: `steer${run.log.length}.` });
    const token = await tokenFor(run, "steer");
    entry.ok = (await run.request(`POST /tasks/${task.id}/messages`, { content: entry.value }, { token })).ok;
  },
  regenerate: (run) => isChat(run.scenario.setup) && sendFirstMessage(run, "regenerate"),
  async click(run) {
    const task = openTurn(run);
    const question = task?.questions?.find(({ prompt }) => /^approve\d/.test(prompt));
    if (question) await decline(run, task, question.id);
  },
  stop: (run) => run.request(`POST /conversations/${CHAT}/stop${FOR_USER}`, {}),
};

/**
 * A skip can pass both the end of a sleep and its turn's deadline. If the user then waits for a later turn, retention deletes the
 * children that a retry needs, and starting over repeats all that. After one such round, the user stops the later turn instead.
 */
function mustRetryAtOnce(run, last) {
  const hasLostChild = ({ type, value }) => type === "raised" && /the child task .* was deleted/.test(value);
  return last?.error?.type === "deadline_exceeded" && openTurn(run) && run.log.some(hasLostChild);
}

/**
 * Retries share a limit on prices. One retry shows that it holds, and further ones would get no further. A retry that
 * only advises to start over can lie between the two failures, so every earlier task counts.
 */
function cannotPay(run, task) {
  if (!isOverPaidBudget(task)) return false;

  const originalOf = (retry) => run.tasks.find(({ id }) => id === retry.retry_of);
  for (let earlier = originalOf(task); earlier; earlier = originalOf(earlier)) {
    if (isOverPaidBudget(earlier)) return true;
  }
  return false;
}

/** Whether a task and the tasks below it have used a whole budget themselves. */
function hasUsedWholeBudget(run, task) {
  let tokens = 0;
  for (const usage of run.log.filter(({ type }) => type === "usage")) {
    const user = run.tasks.find(({ id }) => id === usage.task);
    if (isInTree(run, task, user)) tokens += usage.tokens;
  }
  return tokens >= BUDGET_TOKENS;
}

/**
 * After a cleanup, the user starts over, and after an undo, so does a plain retry. Work that needs two skips or more than one budget then fails every time, so the user
 * gives up once a new start has run out of time or tokens and was cleaned up too.
 */
function cannotFinishInOneRun(run, task) {
  const endedWithIt = (one) => one === task || (one && canBeRetried(one) && endedWithIt(parentOf(run, one)));
  const isOfTask = ({ of, outcome }) => {
    const owner = run.tasks.find(({ id }) => id === of);
    // The undos of completed children run too.
    return outcome?.undoing ? isInTree(run, task, owner) : endedWithIt(owner);
  };
  // Retention can delete a cleanup before its task, so the log is the only complete list of cleanups.
  const cleanups = run.log.flatMap((entry) => entry.cleanups ?? []);
  const followsUndo = task.retry_of && cleanups.some(({ outcome }) => outcome?.undoing);
  const chain = [...(task.earlier_task_ids ?? []), task.id];
  const hasStartedOver =
    followsUndo || run.log.some(({ created, from }) => chain.includes(created) && from === "start");
  const wasCleanedUp = cleanups.some(isOfTask);
  const hasExpired = task.error?.type === "deadline_exceeded";
  const hasSpentBudget = task.error?.type === "budget_spent" && hasUsedWholeBudget(run, task);
  return (hasExpired || hasSpentBudget) && hasStartedOver && wasCleanedUp;
}

/** Whether a task, or one below it, has ended while it could not be replayed. A plain retry would meet the same records. */
function endedInMismatch(run, top) {
  const sightings = run.log.flatMap(({ tasks = [] }) => tasks).filter(isOpen);
  const wasHeld = (task) => canBeRetried(task) && sightings.findLast(({ id }) => id === task.id)?.hold;
  // `finish` returns to the language that an error names.
  const hasFailedToMatch = (task) => failedToMatch(task) && !languageNamedBy(task);
  return run.tasks.some((task) => isInTree(run, top, task) && (wasHeld(task) || hasFailedToMatch(task)));
}

/** A handler that puts the clock into an input or a text can be stopped in every replay, also in a new start. */
const cannotBeReplayed = (run, task) =>
  Boolean(task.retry_of) && endedInMismatch(run, task) && run.operations.some(dependsOnClock);

const isHopeless = (run, task) =>
  cannotPay(run, task) || cannotFinishInOneRun(run, task) || cannotBeReplayed(run, task);

/** Does the next thing that the work needs from outside. Returns false if there is none. */
async function advance(run) {
  const [last, open] = [tasksOf(run, ROOT).at(-1), run.tasks.filter(isOpen)];
  const wasTried = () => run.log.some(({ type, task }) => type === "continuing" && task === last.id);
  if (open.some((task) => needsCaller(run, task))) await run.act({ kind: "proceed" });
  else if (run.awaitsKilledWorker) await run.act({ kind: "skip" });
  else if (mustRetryAtOnce(run, last)) await run.act({ kind: "stop" });
  else if (open.some((task) => task.waiting_for?.includes("time"))) await run.act({ kind: "skip" });
  else if (open.length > 0) return false;
  else if (last && canBeRetried(last) && !wasTried() && !isHopeless(run, last)) {
    run.note("continuing", { task: last.id });
    // Some retries are accepted, and then fail with the advice to name an earlier step. Others only replay a failure that
    // the handler has caught before it raised an error of its own.
    const sinceRetry = run.log.slice(run.log.findIndex(({ created }) => created === last.id));
    const isHandlersError = JSON.stringify(last.error).includes(PLANNED);
    const isNewWork = ({ type, op }) => type === "effect" && !op.startsWith("group");
    const hasOnlyReplayed = last.retry_of && isHandlersError && !sinceRetry.some(isNewWork);
    // After a possible rollback, the user tries a plain retry first, which the server has to reject.
    const advisesPoint = /\bfrom\b/.test(last.error?.message) && last.error.details?.warning !== "step_after_failure";
    const needsNewDeal = hasUsedAgreement(last) || hasExpiredAgreement(last);
    const startsOver = hasOnlyReplayed || needsNewDeal || advisesPoint || endedInMismatch(run, last);
    await retrySomehow(run, last, startsOver ? { from: "start" } : {});
  } else if (await hasReminder(run)) await run.act({ kind: "skip" });
  else return false;
  return true;
}

/** A task that a library has refused to replay can only continue in the language that its error or its hold names. */
function languageToReturnTo({ tasks }) {
  const lastTries = tasks.filter(({ id }) => !tasks.some(({ retry_of }) => retry_of === id));
  return lastTries.map(languageNamedBy).findLast(Boolean);
}

/** Runs the other release too, which continues a task that it can match. Any other hold lasts until its task's deadline. */
function endHolds(run) {
  if (run.releaseBeside || !run.operations.some(differsByRelease)) return run.act({ kind: "skip" });
  return run.act({ kind: run.code.release === "new" ? "rollback" : "change", beside: true });
}

/** Removes every obstacle, and then answers, retries and skips time until all work has ended. */
export async function finish(run) {
  await run.settle();
  run.note("finishing");
  if (run.scenario.setup.entry === "schedule") await run.request(`DELETE /schedules/${ROOT}${FOR_USER}`);
  for (const name of run.rules.keys()) await run.ok(`DELETE /rules/${name}`);
  run.rules.clear();
  await run.market?.worker.start();
  const version = Math.max(run.code.version, ...run.tasks.map((task) => task.version ?? 1));
  await run.deploy({ version });
  for (let round = 0; round < ROUNDS_MAX; round += 1) {
    await run.settle();
    const language = languageToReturnTo(run);
    if (language && language !== run.code.language) {
      await run.deploy({ language });
      continue;
    }
    if (await advance(run)) continue;
    if (run.tasks.some(({ hold }) => hold)) {
      await endHolds(run);
      continue;
    }
    if (!run.tasks.some(isOpen)) return;
    const state = JSON.stringify(run.tasks);
    await run.settle((task) => isOpen(task) && JSON.stringify(run.tasks) === state);
  }
  run.note("endless");
}

async function hasReminder(run) {
  return (await run.ok(`GET /schedules${FOR_USER}`)).some(
    ({ name, next_times }) => name !== ROOT && next_times.length > 0,
  );
}
