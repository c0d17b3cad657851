// What a scenario consists of, how it becomes scripts for the workers in tests/libraries, and how it is printed.

/**
 * @typedef {object} Operation
 * @property {string} id Unique in its scenario. It also names the operation's step, event, question or child.
 * @property {string} kind A key of `SCRIPTS`, whose entry shows the operation's other fields.
 * @property {Operation[]} [body]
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
export const hasChangedInput = ({ error }) => /with a new input|the replay did not reach/.test(error?.message);
export const hasUsedAgreement = ({ error }) => /agreement_used/i.test(JSON.stringify(error));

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

function step({ id, fault, error, tokens, acquires, retries, writes, undo }) {
  const options = { name: id, ...(retries && { retries, backoffMs: 1 }), ...(undo && { undo: "script" }) };
  // The run cancels the task when it sees this step's effect, and opens the gate afterwards.
  if (fault === "slow") return ["slowStep", options, id];

  const usage = tokens ? [["watch", `${id}/use`, [[acquires ? "acquire" : "use", { tokens }]]]] : [];
  // The pause lets the word reach its readers, so that a failure has to take it back.
  const output = writes ? [["write", `${id} `], ...(fault ? [["pause", 200]] : [])] : [];
  return ["stepWith", options, [["effect", id], ...usage, ...output, ...failsOnce(id, fault, error)]];
}

/** The terms of a call for the instruction "hire". */
function termsOf({ pay, discovers, offer, atMost, stream = false }) {
  if (!pay) return { to: "script", stream };
  const payment = { price: { price: PRICE }, deal: { offer, limit: atMost }, upTo: { up_to: UP_TO } }[pay];
  // A discovered agent brings the capability that it was found by.
  const target = discovers ? { discover: SELLER } : { to: SELLER_DID, capability: SELLER };
  return { ...target, ...payment, ...(pay === "upTo" && { capability: "script" }), stream };
}

const script = (operations) => operations.map((op) => ["watch", op.id, SCRIPTS[op.kind](op)]);
const handlerScript = ({ id, body = [] }) => [["watch", `${id}/handler`, script(body)], ["taskId"]];
const fallback = ({ id, fault }, name = "fallback") => script([{ id: `${id}/${name}`, kind: "step", fault }]);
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

const SCRIPTS = {
  step: (op) => [step(op)],
  group: ({ id, body }) => [["step", id, script(body)]],
  catch: (op) => [catching(op)],
  cleanup: (op) => [["catch", script(op.body), [...fallback(op), FAULTS.fatal]]],
  rethrow: (op) => [["rethrow", script(op.body), fallback(op)]],
  finally: (op) => [["always", script(op.body), fallback(op)]],
  approach: (op) => [["approach", op.how, LATECOMER, handlerScript(op)]],
  defer: (op) => [["defer", cleanupScript(op, "outcome"), op.when ?? null]],
  hold: ({ id, when = null, body }) => [
    ["deferWhile", cleanupScript({ id }, "outcome"), when, [["watch", `${id}/body`, script(body)]]],
  ],
  moved: () => [["moved"]],
  all: ({ body }) => [["all", ...body.map((op) => script([op]))]],
  race: ({ body }) => [["race", ...body.map((op) => [`${op.id}/branch`, script([op])])]],
  call: (op) => [calling(op)],
  start: (op) => [op.reference ? ["refer", "start", op.reference, handlerScript(op)] : ["start", handlerScript(op)]],
  map: ({ body, limit = 1, reference }) => [
    reference ? ["refer", "map", reference, handlerScript(body[0])] : ["map", body.map(handlerScript), limit],
  ],
  receive: ({ id, days }) => [days ? ["receive", id, days * DAY_MS, "timeout"] : ["receive", id]],
  callback: ({ id }) => [
    ["watch", `${id}/url`, [["urlOf", id]]],
    ["receive", id],
  ],
  ask: ({ id }) => [["ask", id]],
  approve: ({ id }) => [["approve", id, id]],
  sleep: ({ days }) => [["sleep", days * DAY_MS]],
  file: ({ id, body }) => [["withFile", id, script(body)]],
  post: ({ id }) => [["post", id, []]],
  remind: ({ id }) => [["schedule", id, id, { afterMs: SCHEDULE_MS }]],
  title: ({ id }) => [["setTitle", id]],
  messages: () => [["pending"]],
  bad: ({ id, place, value }) => [["catch", [["bad", id, place, value]], fallback({ id })]],
  write: ({ id }) => [["write", `${id} `]],
  // A charge that would pass the maximum is refused, and the handler goes on without it.
  charge: ({ id, amount }) => [["catch", [["watch", `${id}/paid`, [["charge", amount]]]], []]],
  message: ({ id }) => [["send", SELLER_DID, "note", id]],
  publish: ({ id }) => [["publish", CHANNEL, id]],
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
  return Object.fromEntries(steps.map((op) => [op.id, cleanupScript(op, "undoing")]));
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
