// What a scenario consists of, how it becomes scripts for the workers in tests/libraries, and how it is printed.

/**
 * @typedef {object} Operation
 * @property {string} id Unique in its scenario. It also names the operation's step, event, question or child.
 * @property {string} kind A key of `SCRIPTS`, whose entry shows the operation's other fields.
 * @property {Operation[]} [body]
 * @property {string} [change] A key of `CHANGES`, which says how the operation differs between the old and the new release.
 * @property {string} [reference] A value in the operation's input, arguments or text, such as the time or the release.
 *
 * @typedef {object} Action
 * @property {string} id
 * @property {string} kind A key of `ACTIONS` in actions.mjs, whose entry shows the action's other fields.
 *
 * @typedef {object} Setup An absent field has the simplest value.
 * @property {string} [entry] "schedule", or a chat endpoint. When absent, the work is a plain task.
 * @property {"token" | "forwarded"} [sender] How a page reaches the chat endpoint.
 * @property {"fail" | "wait" | "ask"} [ifSpent] Gives the work a budget.
 * @property {string} [rule] A rule that exists before the work is submitted.
 * @property {number} [slots]
 * @property {boolean} [sticky] The agent has two workers, and its handler is sticky.
 * @property {boolean} [replicas] The agent has two workers.
 * @property {boolean} [strict] All workers are strict.
 * @property {string} [seller] The language of another owner's agent, which takes paid calls, messages and votes.
 * @property {string} [paid] The budget's limit on prices. It needs `ifSpent`.
 *
 * @typedef {{ seed: number, language: string, setup: Setup, handler: Operation[], actions: Action[] }} Scenario
 */

export const LANGUAGES = ["rust", "typescript", "python"];
export const DAY_MS = 86_400_000;
/** Scenarios share a clock. Every skip has this length, so a scenario sees the same times whichever others run. */
export const SKIP_MS = 4 * DAY_MS;
/** A schedule with this interval is due once in each skip, and is not too late to run at its end. */
export const SCHEDULE_MS = SKIP_MS - 3_600_000;
export const DEFAULT_DEADLINE_DAYS = 7;
export const BUDGET_TOKENS = 2;
export const USER = "ada";
export const ROOT = "main";
/** The message of every failure that a scenario causes on purpose. No page may see it. */
export const PLANNED = "planned-failure";
/** Stands for the seller's name in scripts, which each run chooses anew. */
export const SELLER = "<seller>";
/** Stands in the same way for the DID of an agent that does not exist at first. */
export const LATECOMER = "<latecomer>";
export const FUNDS = "1000";
export const PRICE = "4";
export const FLOOR = "2.5";
export const UP_TO = "1";
export const TEAM = "desk";
export const BALLOT = "yes";
export const CHANNEL = "progress";
export const WITH_SELLER = ["message", "publish", "vote"];
export const QUESTIONS = ["ask", "approve"];
export const WAITS = ["receive", "callback", ...QUESTIONS, "sleep"];
export const STEP_TIMEOUT_MS = 1_000;
export const DEFERS = ["defer", "hold"];
/** The operations that run a fallback step after a failure in their body. */
export const CATCHES = ["catch", "cleanup", "rethrow", "finally"];
/** The operations whose bodies may have any operations, one after another. */
export const SEQUENCES = ["group", "file", "hold", "call", "start", "item", "post", "remind"];

const SELLER_DID = `did:test:${SELLER}`;
const VOTE_MS = 2 * DAY_MS;
const STARTS_TASK = new Set(["call", "start", "item", "post", "remind", "message"]);

/** Every operation in program order, with the operations around it and the name of the handler that runs it. */
export function flatten(operations, around = [], handler = ROOT) {
  return operations.flatMap((op) => [
    { ...op, around, handler },
    ...flatten(op.body ?? [], [...around, op], STARTS_TASK.has(op.kind) ? op.id : handler),
  ]);
}

export const runsAtSeller = (op) => [op, ...op.around].some(({ kind, pay }) => pay || kind === "message");

/** The operations around `op` that run in the same task. */
export const enclosing = ({ around }) => around.slice(around.findLastIndex(({ kind }) => STARTS_TASK.has(kind)) + 1);
export const isInStep = (op) => enclosing(op).some(({ kind }) => kind === "group");

/** The operation that follows `op` in its list. */
export function successorOf(handler, op) {
  const siblings = op.around.at(-1)?.body ?? handler;
  return siblings[siblings.findIndex(({ id }) => id === op.id) + 1];
}

export const differsByRelease = ({ change, reference }) => Boolean(change) || reference === "release";
/** Whether the clock goes into something that a replay compares. The arguments of a finished step may differ. */
export const dependsOnClock = ({ kind, reference }) => kind !== "step" && ["time", "date"].includes(reference);
export const hasDefault = ({ change }) => change === "timeout" || change === "default";

/** The name of a step, the prompt of a question or the data of a publication, in the release "old" or "new". */
export function nameOf({ id, change }, release) {
  return release === "new" && (change === "rename" || change === "reword") ? `${id}/new` : id;
}

/** The operation's id in a name such as "step1/new", "catch1/fallback" or "write1/old". */
export const idIn = (name) => name.split("/")[0];

/** The lists of operations that the scenario's own agent runs one after another. */
export function sequencesOf(handler, kinds = SEQUENCES) {
  const nested = flatten(handler).filter((op) => kinds.includes(op.kind) && !runsAtSeller(op));
  return [handler, ...nested.map(({ body }) => body)];
}

/** The name of the handler that a task runs. */
export const handlerOf = ({ input }) => input?.text || input?.options?.[0]?.[1]?.replace("/handler", "");
export const isOpen = ({ status }) => status === "pending" || status === "in_progress";
export const isTurn = (task) => Boolean(task.conversation_id) && !task.parent_task_id;
export const isChat = ({ entry }) => entry !== undefined && entry !== "schedule";
export const isOverPaidBudget = ({ error }) => /a price of .* would exceed the budget/.test(error?.message);
export const hasUsedAgreement = ({ error }) => /agreement_used/i.test(JSON.stringify(error));
export const hasExpiredAgreement = ({ error }) => /agreement_expired/i.test(JSON.stringify(error));

/** Whether a task has failed because its replay did not match its records. */
export function failedToMatch({ error }) {
  if (error?.type === "strict_stop")
    return ["step_not_replayed", "child_input_changed"].includes(error.details?.warning);
  return error?.type === "replay_diverged";
}

/** The language that wrote a task's records, if a library has refused to replay them. */
export function languageNamedBy({ hold, error }) {
  return /another language \((\w+)\)/.exec((hold ?? error)?.message ?? "")?.[1].toLowerCase();
}

/** The open negotiations and votes whose handler has no open task. */
export function orphansIn({ negotiations, votes }, tasks, operations) {
  const running = tasks.filter(isOpen).map(({ handler }) => handler);
  const hasTask = ({ op }) => running.includes(operations.find(({ id }) => id === op).handler);
  return [...negotiations, ...votes].filter((one) => one.status === "open" && !hasTask(one));
}

const FAULTS = {
  fatal: ["fatal", PLANNED],
  error: ["throw", PLANNED],
  later: ["later", DAY_MS],
  // The run kills the worker when it sees this operation begin.
  crash: ["watch", "crash", [["pause", 3_600_000]]],
  // Here it sends SIGTERM. If the signal arrives after the pause, the drain only begins at a later operation.
  drain: ["watch", "drain", [["pause", 300]]],
};

/** The script fails only the first time that any worker runs it. With `error`, it raises an error of that shape. */
function failsOnce(name, fault, error) {
  if (!fault) return [];
  return [["once", name.replace("/", "-"), [error ? ["decline", error, PLANNED] : FAULTS[fault]]]];
}

function stepOptionsOf({ id, name = id, byId, retries, undo, repeatable, reversesNothing }) {
  return {
    ...(byId ? { name: id, id: name } : { name }),
    ...(retries && { retries, backoffMs: 1 }),
    ...(undo && { undo: "script" }),
    ...(repeatable && { repeatable }),
    ...(reversesNothing && { reversesNothing }),
  };
}

function step(op) {
  const { id, fault, error, tokens, acquires, writes, reference } = op;
  const options = stepOptionsOf(op);
  // When the run sees this step's effect, it cancels the task or waits for the timeout. It opens the gate afterwards.
  if (fault === "slow") return ["slowStep", options, id];
  if (fault === "timeout") return ["slowStep", { ...options, timeoutMs: STEP_TIMEOUT_MS }, id];

  const usage = tokens ? [reportUsage(id, tokens, acquires)] : [];
  // The pause lets the word reach its readers, so that a failure has to take it back.
  const output = writes ? [["write", `${id} `], ...(fault ? [["pause", 200]] : [])] : [];
  const work = [["effect", id], ...usage, ...output, ...failsOnce(id, fault, error)];
  return reference ? ["stepGiven", options, reference, work] : ["stepWith", options, work];
}

const reportUsage = (id, tokens, acquires) => ["watch", `${id}/use`, [[acquires ? "acquire" : "use", { tokens }]]];

/** The terms of a call for the instruction "hire". */
function termsOf({ pay, discovers, offer, atMost, stream = false }) {
  if (!pay) return { to: "script", stream };
  const payment = { price: { price: PRICE }, deal: { offer, limit: atMost }, upTo: { up_to: UP_TO } }[pay];
  // A discovered agent brings the capability that it was found by.
  const target = discovers ? { discover: SELLER } : { to: SELLER_DID, capability: SELLER };
  return { ...target, ...payment, ...(pay === "upTo" && { capability: "script" }), stream };
}

const watched = (op) => ["watch", op.id, SCRIPTS[op.kind](op)];
const renaming = (op) => [[op], [{ ...op, name: nameOf(op, "new") }]];
/** For each change: the operations that take the place of `op` in the old release, and those in the new one. */
const CHANGES = {
  rename: renaming,
  reword: renaming,
  add: (op) => [[], [op]],
  remove: (op) => [[op], []],
  swap: (op, next) => [
    [op, next],
    [next, op],
  ],
  timeout: (op) => [[{ ...op, defaultAfterDays: 9 }], [{ ...op, defaultAfterDays: 5 }]],
  default: (op) => [[op], [{ ...op, defaultAfterDays: 5 }]],
};

/** Both releases get the same script and choose their part of it, so a change to a child's handler keeps the child's input. */
function script(operations) {
  return operations.flatMap((op, place) => {
    if (operations[place - 1]?.change === "swap") return [];
    if (!op.change) return [watched(op)];
    const releases = CHANGES[op.change](op, operations[place + 1]);
    return [["byRelease", ...releases.map((release) => release.map(watched))]];
  });
}

const handlerScript = ({ id, body = [] }) => [["watch", `${id}/handler`, script(body)], ["taskId"]];
const fallback = ({ id, fault, reversesNothing }, name = "fallback") =>
  script([{ id: `${id}/${name}`, kind: "step", fault, reversesNothing }]);
const cleanupScript = ({ id, cleanupFault }, report) => [
  ["watch", `${id}/${report}`, [[report], ...failsOnce(`${id}/${report}`, cleanupFault)]],
];

function catching(op) {
  if (!op.only) return ["catch", script(op.body), fallback(op)];
  return ["catchIf", op.only, script(op.body), fallback(op), op.otherwise ? fallback(op, "otherwise") : null];
}

function calling(op) {
  if (op.pay || op.stream) return ["hire", `${op.id}/deal`, termsOf(op), handlerScript(op)];
  return op.reference ? ["refer", "call", op.reference, handlerScript(op)] : ["call", "script", handlerScript(op)];
}

function deferring(op) {
  const cleanup = cleanupScript(op, "outcome");
  return op.reference ? ["refer", "defer", op.reference, cleanup] : ["defer", cleanup, op.when ?? null];
}

function holding({ id, when = null, failsAgain, body }) {
  // The first try of the step around the operation withdraws the cleanup, and the second fails before it does so.
  const failure = failsAgain ? [["first", [], failsOnce(id, "fatal")]] : [];
  const work = ["watch", `${id}/body`, [...script(body), ...failure]];
  return ["deferWhile", cleanupScript({ id }, "outcome"), when, [work]];
}

function receiving({ id, days, raced }) {
  const receive = days ? ["receive", id, days * DAY_MS, "timeout"] : ["receive", id];
  if (!raced) return [receive];
  // A branch takes the event and then loses its race, so the event is left for the second `receive`.
  const taker = [`${id}/taker`, [receive, ["sleep", 5 * DAY_MS]]];
  const timer = [`${id}/timer`, [["sleep", DAY_MS]]];
  return [["race", taker, timer], receive];
}

/** A race is known by its branches, so a renamed one gets a further branch, which never wins. */
function racing({ id, name, body }) {
  const branches = body.map((op) => [`${op.id}/branch`, script([op])]);
  return ["race", ...branches, ...(name ? [[name, [["receive", id]]]] : [])];
}

const SCRIPTS = {
  step: (op) => [step(op)],
  group: (op) => [["stepWith", stepOptionsOf(op), [["effect", op.id], ...script(op.body)]]],
  catch: (op) => [catching(op)],
  cleanup: (op) => [["catch", script(op.body), [...fallback(op), FAULTS.fatal]]],
  rethrow: (op) => [["rethrow", script(op.body), fallback(op)]],
  finally: (op) => [["always", script(op.body), fallback(op)]],
  approach: (op) => [["approach", op.how, LATECOMER, handlerScript(op)]],
  defer: (op) => [deferring(op)],
  hold: (op) => [holding(op)],
  moved: () => [["moved"]],
  all: ({ body }) => [["all", ...body.map((op) => script([op]))]],
  race: (op) => [racing(op)],
  call: (op) => [calling(op)],
  start: (op) => [op.reference ? ["refer", "start", op.reference, handlerScript(op)] : ["start", handlerScript(op)]],
  map: ({ body, limit = 1, reference }) => [
    reference ? ["refer", "map", reference, handlerScript(body[0])] : ["map", body.map(handlerScript), limit],
  ],
  receive: receiving,
  callback: ({ id }) => [
    ["watch", `${id}/url`, [["urlOf", id]]],
    ["receive", id],
  ],
  ask: ({ id, name = id, defaultAfterDays: days }) => [days ? ["ask", name, "default", days * DAY_MS] : ["ask", name]],
  approve: ({ id, name = id, defaultAfterDays: days }) => [["approve", name, id, ...(days ? [days * DAY_MS] : [])]],
  sleep: ({ days }) => [["sleep", days * DAY_MS]],
  file: ({ id, body }) => [["withFile", id, script(body)]],
  post: ({ id }) => [["post", id, []]],
  remind: ({ id }) => [["schedule", id, id, { afterMs: SCHEDULE_MS }]],
  title: ({ id }) => [["setTitle", id]],
  messages: () => [["pending"]],
  bad: ({ id, place, value }) => [["catch", [["bad", id, place, value]], fallback({ id })]],
  write: ({ id, reference }) => [reference ? ["writeWith", id, reference] : ["write", `${id} `]],
  use: ({ id, tokens }) => [reportUsage(id, tokens)],
  // A charge that would pass the maximum is refused, and the handler goes on without it.
  charge: ({ id, amount }) => [["catch", [["watch", `${id}/paid`, [["charge", amount]]]], []]],
  message: ({ id }) => [["send", SELLER_DID, "note", id]],
  publish: ({ id, name = id }) => [["publish", CHANNEL, name]],
  vote: ({ id }) => [["vote", TEAM, id, { options: ["no", BALLOT], timeoutMs: VOTE_MS }]],
};

/** The scripts of the tasks that an operation causes with only a text. */
const HANDLERS = {
  post: handlerScript,
  remind: handlerScript,
  message: ({ body }) => script(body),
  vote: ({ abstains }) => (abstains ? [] : [["value", BALLOT]]),
};

/** The scripts by the text of the task that runs them. A child gets its script in its input. */
export function handlersOf({ handler }) {
  const later = flatten(handler).filter(({ kind }) => kind in HANDLERS);
  return {
    [ROOT]: handlerScript({ id: ROOT, body: handler }),
    ...Object.fromEntries(later.map((op) => [op.id, HANDLERS[op.kind](op)])),
  };
}

/** The scripts of the undos, by the names of their steps. */
export function undosOf({ handler }) {
  const steps = flatten(handler).filter(({ undo }) => undo);
  const entriesIn = (release) => steps.map((op) => [nameOf(op, release), cleanupScript(op, "undoing")]);
  return Object.fromEntries([...entriesIn("old"), ...entriesIn("new")]);
}

const fieldsOf = (fields) =>
  Object.entries(fields)
    .map(([name, value]) => ` ${name}=${value}`)
    .join("");

/** @param {Scenario} scenario */
export function format({ seed, language, setup, handler, actions }) {
  const operation = ({ id, kind, around, body, handler: _, ...fields }) =>
    `${"  ".repeat(around.length + 1)}${id}${fieldsOf(fields)}`;
  return [
    `seed ${seed}, ${language}${fieldsOf(setup)}`,
    "handler:",
    ...flatten(handler).map(operation),
    "actions:",
    ...actions.map(({ id, kind, ...fields }) => `  ${kind}${fieldsOf(fields)}`),
    "  finish",
  ].join("\n");
}
