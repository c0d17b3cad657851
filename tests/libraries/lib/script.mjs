// Runs a case's script as a handler. Its siblings in Python and Rust take the same instructions.

import { randomUUID } from "node:crypto";
import { existsSync, writeFileSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
// Not by name, since the released libraries run this file too.
import * as muster from "muster-agents";

export const print = (line) => void writeSync(1, `${JSON.stringify(line)}\n`);
export const note = (task, what) => print({ task: task.id, note: what });

/** The cases spell a schedule's terms in camel case. */
export const inSnakeCase = (terms) =>
  Object.fromEntries(
    Object.entries(terms).map(([name, value]) => [name.replace(/[A-Z]/g, "_$&").toLowerCase(), value]),
  );

/** A file that differs in each attempt, in its name too. */
const made = ({ attempt }, name, text) => [`${text} ${attempt}`, { name: `${name}-${attempt}.txt` }];
const readText = async (task, file) => Buffer.from(await task.read(file)).toString();

const nested = (levels) => JSON.parse(`${"[".repeat(levels)}0${"]".repeat(levels)}`);

const BAD_VALUES = {
  circular() {
    const list = [];
    list.push(list);
    return list;
  },
  foreign: () => 10n ** 30n,
  surrogate: () => "\ud800",
  infinite: () => Infinity,
  deep: () => nested(300),
};

const PLACES_FOR_VALUES = {
  result: (task, id, value) => task.step(id, () => value),
  input: (task, id, value) => task.call("script", { options: [], value }, { id }),
  option: (task, id, metadata) => task.call("script", { options: [] }, { id, metadata: { metadata } }),
  start: (task, id, metadata) => task.start("script", { options: [] }, { id, metadata: { metadata } }),
  default: (task, id, value) => task.ask(id, { default: value }),
  part: (task, name, data) => task.part({ type: "data", name, data }),
};

const reporter = (task, op) => (type, value) => print({ type, task: task.id, attempt: task.attempt, op, value });

/** Prints its beginning and its outcome under the name `op`. Returns null if there is no deal. */
async function negotiate(task, op, agent, terms) {
  const report = reporter(task, op);
  report("begun");
  const deal = await task
    .negotiate(agent, terms)
    .catch((error) => (error instanceof muster.NoDeal ? null : Promise.reject(error)));
  report("returned", deal && { id: deal.agreementId, amount: deal.amount });
  return deal;
}

const block = (ms) => void Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, ms);

/** Returns the step's signal, or outside steps the task's. */
function signalOf(task) {
  try {
    return task.stepSignal();
  } catch {
    return task.signal;
  }
}

/** Waits until the test has created the gate's file. */
async function gate(name, signal) {
  while (!existsSync(`gate-${name}`)) await sleep(20, null, { signal });
}

/** Prints the step's idempotency key and a new value, and returns the printed line. */
async function printEffect(task, op) {
  const key = await task.idempotencyKey();
  const line = { type: "effect", task: task.id, attempt: task.attempt, op, key, value: randomUUID() };
  print(line);
  return line;
}

class CardDeclined extends Error {
  constructor({ code, message }) {
    super(message);
    this.code = code;
  }
}

class CardExpired extends CardDeclined {}

const defineLocalError = () => class LocalError extends Error {};
const LocalError = defineLocalError();

class Sealed extends Error {
  #isFinal = true;

  static isFinal(error) {
    return #isFinal in error && error.#isFinal;
  }
}

/** For each shape of error: how a program makes one, and how a handler recognises one. */
const ERROR_SHAPES = {
  class: {
    make: (message) => new CardDeclined({ code: "declined", message }),
    matches: (error) => error instanceof CardDeclined && error.code === "declined",
  },
  nested: {
    make: (message) => new CardExpired({ code: "expired", message }),
    matches: (error) => error instanceof CardExpired && error instanceof CardDeclined,
  },
  local: {
    make: (message) => new LocalError(message),
    matches: (error) => error instanceof LocalError,
  },
  response: {
    make: (message) => Object.assign(new Error(message), { response: { status: 402, data: { codes: ["funds"] } } }),
    matches: ({ response }) => response?.status === 402 && response.data.codes.includes("funds"),
  },
  cause: {
    make: (message) => new TypeError(message, { cause: Object.assign(new Error("refused"), { code: "ECONNREFUSED" }) }),
    matches: (error) => error instanceof TypeError && error.cause?.code === "ECONNREFUSED",
  },
  validation: {
    make: (message) => new AggregateError([Object.assign(new RangeError("too large"), { path: ["total"] })], message),
    matches: (error) => error instanceof AggregateError && error.errors?.[0].path?.[0] === "total",
  },
  opaque: {
    make: (message) => new Sealed(message),
    matches: Sealed.isFinal,
  },
};

/** Stands for the code that this process was deployed with: "old" or "new". */
const RELEASE = process.env.RELEASE ?? "old";

/** The values that people put into inputs, arguments and text, and that can differ between two runs of a handler. */
const REFERENCES = {
  id: (task) => task.id,
  text: (task) => `order ${task.id} of today`,
  stable: (task) => task.workId,
  time: () => performance.timeOrigin + performance.now(),
  date: () => new Date().toISOString().slice(0, 10),
  release: () => RELEASE,
};

/** Runs `each` after every result. Gives the outputs and the errors' messages in the order of the inputs. */
async function map(task, inputs, limit, each) {
  const results = [];
  for await (const { index, output, error } of task.map("script", inputs, { limit })) {
    results[index] = error ? error.message : output;
    await run(task, each);
  }
  return results;
}

const INSTRUCTIONS = {
  /** Prints when its script begins and how it ends, for the checker in tests/scenarios. It has no result. */
  async watch(task, op, script) {
    const report = reporter(task, op);
    report("begun");
    try {
      report("returned", await run(task, script));
    } catch (error) {
      if (!task.signal.aborted) report("raised", error.message);
      throw error;
    }
  },
  /** Stands for a payment: it prints the step's idempotency key, and returns a value that no other run returns. */
  effect: async (task, op) => (await printEffect(task, op)).value,
  /** A step that the library cannot interrupt. Its effect lands when the gate opens. */
  slowStep: (task, options, name) =>
    task.step(options, async () => {
      const effect = await printEffect(task, options.name);
      await gate(name);
      print({ ...effect, type: "landed" });
      return effect.value;
    }),
  decline: (_, shape, message) => Promise.reject(ERROR_SHAPES[shape].make(message)),
  /** `matched` runs after an error of this shape. After any other error `otherwise` runs, or the error is thrown on. */
  catchIf: (task, shape, script, matched, otherwise) =>
    run(task, script).catch((error) => {
      task.signal.throwIfAborted();
      if (ERROR_SHAPES[shape].matches(error)) return run(task, matched);
      if (otherwise) return run(task, otherwise);
      throw error;
    }),
  /** `after` runs in a `finally` block. */
  always: (task, script, after) => run(task, script).finally(() => run(task, after)),
  /** Gives the code of the script's error. */
  codeOf: (task, script) => run(task, script).catch(({ code }) => code),
  byRelease: (task, oldScript, newScript) => run(task, RELEASE === "new" ? newScript : oldScript),
  /** Creates a child or defers a cleanup whose input also has one of the `REFERENCES`. */
  async refer(task, how, reference, options) {
    const input = { options, reference: REFERENCES[reference](task) };
    if (how === "map") return map(task, [input], 1);
    const result = await task[how]("script", input);
    return how === "defer" ? null : result;
  },
  /** A step whose argument is one of the `REFERENCES`. In Rust, a step has no arguments. */
  stepGiven: (task, options, reference, script) =>
    task.step(options, () => run(task, script), REFERENCES[reference](task)),
  /** Writes a word that ends with one of the `REFERENCES`, and gives that word. */
  async writeWith(task, name, reference) {
    const word = `${name}/${REFERENCES[reference](task)}`;
    await task.write(`${word} `);
    return word;
  },
  /** Turns to an agent that may not exist. */
  async approach(task, how, did, options) {
    if (how === "send") await task.send(did, "note", "hello");
    else if (how === "negotiate") await task.negotiate(did, { offer: "1", capability: "script" });
    else await task[how](did, { options }, { capability: "script" });
  },
  undoing: ({ undoing }) => ({ key: undoing.key, result: undoing.result ?? null }),
  catch: (task, script, fallback) =>
    run(task, script).catch(() => {
      task.signal.throwIfAborted();
      return run(task, fallback);
    }),
  /** Uploads a file, runs the script, and then reads the file. */
  async withFile(task, name, script) {
    const file = await task.upload(name, { name });
    await run(task, script);
    return readText(task, file);
  },
  bad: async (task, id, place, kind) => void (await PLACES_FOR_VALUES[place](task, id, BAD_VALUES[kind]())),
  urlOf: (task, name) => task.url(name),
  taskId: (task) => task.id,
  write: (task, text) => task.write(text),
  part: (task, part) => task.part(part),
  step: (task, name, script) => task.step(name, () => run(task, script)),
  stepWith: (task, options, script) => task.step(options, () => run(task, script)),
  /** A step with nothing that tells it from others of its name, and one that has what its language offers. */
  closure: (task, name, script) => task.step(name, () => run(task, script)),
  stepOf: (task, name, script) => task.step(name, (given) => run(task, given), script),
  key: async (task) => note(task, `key ${await task.idempotencyKey()}`),
  /** Each branch is a name and a script. */
  raceWithOutside(task, outsideScript, otherScript) {
    const outside = run(task, outsideScript);
    return task.race({ late: () => outside.then(() => new Promise(() => {})), other: () => run(task, otherScript) });
  },
  async race(task, ...branches) {
    const { name, value } = await task.race(
      Object.fromEntries(branches.map(([name, script]) => [name, () => run(task, script)])),
    );
    return [name, value];
  },
  map(task, scripts, limit, each) {
    const inputs = scripts.map((options) => ({ options }));
    return map(task, inputs, limit, each);
  },
  /** With a timeout, the default is to approve. */
  approve: (task, prompt, id, timeoutMs) =>
    task.approve(prompt, { id, to: "owner", ...(timeoutMs && { default: true, timeoutMs }) }),
  /** An approval for the client, which has a tool call in the stream. */
  confirm: (task, prompt) => task.approve(prompt),
  ask: (task, prompt, answer, timeoutMs) => task.ask(prompt, { default: answer, timeoutMs }),
  askFor: (task, prompt, schema) => task.ask(prompt, { schema }),
  askWithin: (task, prompt, timeoutMs) => task.ask(prompt, { timeoutMs }),
  call: (task, target, script) => task.call(target, { options: script }),
  buy: (task, agent, price) => task.call(agent, {}, { price }),
  order: async (task, agent, price) => void (await task.start(agent, {}, { price })),
  /** Calls `to`, or the first agent with the capability `discover`. With an `offer`, it negotiates the price first. */
  async hire(task, op, { to, discover, offer, limit, stream, ...terms }, options) {
    const agent = to ?? (await task.discover(discover))[0];
    if (!offer) return task.call(agent, { options }, { ...terms, stream });
    const deal = await negotiate(task, op, agent, { ...terms, offer, limit });
    return deal && task.call(deal, { options }, { stream });
  },
  charge: (task, amount) => task.charge(amount),
  send: (task, agent, type, payload) => task.send(agent, type, payload),
  publish: (task, channel, data) => task.publish(channel, data),
  vote: (task, team, question, { options, timeoutMs }) =>
    task
      .vote(team, question, options, { timeoutMs })
      .catch((error) => (error.code === "vote_incomplete" ? null : Promise.reject(error))),
  sleep: (task, ms) => task.sleep(ms),
  /** The event's body, or `otherwise` after the timeout. */
  async receive(task, name, timeoutMs, otherwise) {
    const event = await task.receive(name, { timeoutMs, ...(otherwise && { default: null }) });
    return event ? event.body : otherwise;
  },
  callback: (task, name) =>
    task.receive(name).then(({ raw, headers, body }) => [[...raw], headers["x-signature"], body]),
  query: (task, name) => task.receive(name).then(({ query = "" }) => query),
  url: async (task, name) => note(task, await task.url(name)),
  /** Why the task exists, and whether its schedule's time is known. It also shows that `schedule` is still a method. */
  cause: ({ isInstruction, text, scheduledBy, schedule }) =>
    schedule.call && [isInstruction, text, scheduledBy?.name, scheduledBy?.dueAt > 0],
  start: (task, script) => task.start("script", { options: script }),
  post: (task, text, script) => task.post(text, { options: script }),
  setTitle: (task, title) => task.setTitle(title),
  schedule: (task, name, text, terms) => task.schedule(name, "script", text, inSnakeCase(terms)),
  schedules: async (task) => (await task.schedules()).map(({ name }) => name),
  deleteSchedule: (task, name) => task.deleteSchedule(name),
  message: async (task) => (await task.messages().next()).value,
  async pending(task) {
    const all = [];
    for await (const message of task.messages({ wait: false })) all.push(message);
    return all;
  },
  async history(task) {
    const history = await task.history();
    return {
      texts: history.map(({ text }) => text),
      openai: history.openai(),
      anthropic: history.anthropic(),
      aiSdk: history.aiSdk(),
    };
  },
  files: (task) => task.files,
  read: readText,
  readAll: (task) => Promise.all(task.files.map((file) => readText(task, file))),
  file: (task, name, text) => task.file(...made(task, name, text)),
  handOn: async (task, name, text) =>
    task.call("script", { deep: [await task.upload(...made(task, name, text))], options: [["readAll"]] }),
  fileUrl: (task) => task.fileUrl(task.files[0]),
  /** The beginning and the length of each file's URL in the history, and the texts that a model gets. */
  async attachments(task, files) {
    const history = await task.history({ files });
    const parts = history.flatMap(({ parts }) => parts).filter(({ type }) => type === "file");
    const texts = history.openai().map(({ content }) => content[0].text ?? content);
    return { urls: parts.map(({ url }) => [url.slice(0, 300), url.length]), texts };
  },
  state: (task) => task.state().then((state) => state.n ?? 0),
  keep: (task, n) => task.keep({ n }),
  /** The texts of the history after a turn's id, or of so many last turns. */
  recent: async (task, bound) =>
    (await task.history(typeof bound === "string" ? { after: bound } : { last: bound })).map(({ text }) => text),
  place: (task) => [task.conversation, task.metadata.org],
  use: (task, amounts) => task.use(amounts),
  acquire: (task, amounts) => task.acquire(amounts),
  sorry: (_, userMessage) => Promise.reject(new muster.Fatal("private", { userMessage })),
  tag: (task, name) => task.tags[name],
  users: (task) => [task.user, task.clientUser.id, task.clientUser.client],
  fields: (task) => [task.text, task.attempt, task.user, task.claims.plan],
  all: (task, ...branches) => Promise.all(branches.map((branch) => run(task, branch))),
  /** One script in the first attempt, and the other in later ones. */
  first: (task, first, later) => run(task, task.attempt === 1 ? first : later),
  try: (task, script) => run(task, script).catch(({ message }) => message),
  finally: (task, script) => run(task, script).finally(() => note(task, "unwound")),
  /** The second script runs if the first fails, whose error is then thrown on. */
  rethrow: (task, script, cleanUp) =>
    run(task, script).catch((error) => run(task, cleanUp).then(() => Promise.reject(error))),
  async repeat(task, times, script) {
    for (let n = 0; n < times; n += 1) await run(task, script);
  },
  throw: (_, message) => Promise.reject(new Error(message)),
  fatal: (_, message) => Promise.reject(new muster.Fatal(message)),
  retry: (_, ms) => Promise.reject(new muster.Retry(ms)),
  later: (_, ms) => Promise.reject(new muster.RetryLater(ms)),
  /** Runs its script only the first time in a project, whichever process comes to it. */
  once: (task, name, script) =>
    existsSync(`once-${name}`) ? null : (writeFileSync(`once-${name}`, ""), run(task, script)),
  log: (_, line) => console.warn(line),
  deep: (_, levels) => nested(levels),
  value: (_, value) => value,
  /** A value that has a plain JSON form, but that a step stores with tags. */
  tagged: () => [{ 1: new Date(0) }],
  large: (_, bytes) => "x".repeat(bytes),
  note,
  /** Work that the library knows nothing of. */
  pause: (task, ms) => sleep(ms, null, { signal: signalOf(task) }),
  block: (_, ms) => block(ms),
  gate: ({ signal }, name) => gate(name, signal),
  blockUntil(_, name) {
    while (!existsSync(`gate-${name}`)) block(20);
  },
  defer: async (task, options, when) => void (await task.defer("script", { options }, { when })),
  /** Withdraws the cleanup if `body` returns. */
  async deferWhile(task, options, when, body) {
    const cleanup = await task.defer("script", { options }, { when });
    await run(task, body);
    await cleanup.withdraw();
  },
  outcome: ({ outcome }) => outcome && [outcome.taskId, outcome.status, outcome.output, outcome.error],
  moved: (task) => task.moved,
  onStop: (task, script) => run(task, script).finally(() => note(task, `stopped ${task.stopReason ?? "none"}`)),
  slowUnwind: (task, script, name) =>
    run(task, script).finally(async () => {
      note(task, "unwinding");
      await gate(name);
      note(task, "unwound");
    }),
  /** The other libraries run this step on a thread. Here a synchronous listener reads the reason. */
  threadStep: (task, name) =>
    task.step(name, () => {
      task.signal.addEventListener("abort", () => note(task, `thread stopped ${task.stopReason}`));
      note(task, "began");
      return sleep(600_000, null, { signal: task.signal });
    }),
  exit: () => process.exit(3),
  trace: async () => (await import("@opentelemetry/api")).trace.getActiveSpan().spanContext().traceId,
};

/** The results of the instructions that have one: a list if there are several. */
export async function run(task, script = []) {
  const results = [];
  for (const [name, ...values] of script) results.push((await INSTRUCTIONS[name](task, ...values)) ?? null);
  const given = results.filter((result) => result !== null);
  return given.length > 1 ? given : (given[0] ?? null);
}
