// The TypeScript library under the table of cases: a worker, a host, or with a list of instructions a caller.

import { createReadStream, readFileSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { setTimeout as sleep } from "node:timers/promises";
import { Agent, Client, host, Worker } from "muster-agents";
import { inSnakeCase, note, print, run } from "../lib/script.mjs";

const settings = JSON.parse(process.argv[2]);
const { KEY_FILE, SHOW_MESSAGES } = process.env;
const key = KEY_FILE && (() => readFile(KEY_FILE, "utf8"));
const shown = ({ code, message }) => ({ error: code, message: SHOW_MESSAGES && message });

/** With `handlers`, a task's text names its script, because a chat endpoint cannot send one as the options. */
function handler(task) {
  if (task.undoing) return run(task, settings.undos?.[task.undoing.step]);
  return run(task, settings.handlers && task.text ? settings.handlers[task.text] : task.options);
}

/** Returns a middleware that notes what it sees. */
function noting(label) {
  return async ({ kind, name, task }, next) => {
    note(task, `${label} enters ${kind} ${name}`);
    try {
      const result = await next();
      note(task, `${label} leaves ${kind} ${name}`);
      return result;
    } catch (error) {
      note(task, `${label} caught ${kind} ${name}: ${error.message}`);
      throw error;
    }
  };
}

async function request(instructions) {
  const muster = new Client({ key });
  let task;
  async function read(items) {
    const all = [];
    for await (const item of items) {
      note(task, "read");
      all.push(item);
    }
    return all;
  }
  const requests = {
    submit: async (...values) => (task = await muster.submit(...values)).id,
    task: async (id) => void (task = muster.task(id)),
    text: async () => (await read(task.textStream())).join(""),
    parts: async () => (await read(task.parts())).map(({ type }) => type),
    question: async () => (await task.questions())[0]?.prompt ?? sleep(50).then(requests.question),
    get: () => task.get(),
    latest: async () => (task = await task.latest()).id,
    existed: async () => task.existed,
    result: () => task.result(),
    answer: (id, value) => task.answer(id, value),
    send: (text) => task.send(text),
    event: (name, body, once) => task.notify(name, body, { key: once }),
    notify: (tags, name, body, once) => muster.notify(tags, name, body, { key: once }),
    cancel: () => task.cancel(),
    retry: async (from) => (task = await task.retry({ from })).id,
    steps: async () => (await task.steps()).map(({ name, status }) => `${name} ${status}`),
    history: async (name, user) => (await muster.conversation(name, { user }).history()).map(({ text }) => text),
    stop: (name, user) => muster.conversation(name, { user }).stop(),
    delete: (name, user) => muster.conversation(name, { user }).delete(),
    discover: async (capability) => (await muster.discover(capability)).map(({ online }) => online),
    token: (user, target, claims) => muster.userToken(user, { targets: [target], claims }),
    taggedToken: (user, target, tags) => muster.userToken(user, { targets: [target], tags }),
    tasks: async (filter, limit) => (await muster.tasks({ ...filter, limit })).map(({ input }) => input.n),
    openQuestions: (filter) => muster.questions(filter),
    rename: (name, user, title) => muster.conversation(name, { user }).rename(title),
    titles: async (user, search) => (await muster.conversations({ user, search })).map(({ title }) => title),
    bulk: (action, filter, dryRun) =>
      muster.bulk(action, { ...filter, dryRun }).then(({ matching, done }) => [matching, done]),
    rule: async (name, rule) => (await muster.rule(name, rule)).every_ms,
    usage: (query) => muster.usage(query),
    setBudget: (budget) => task.setBudget(budget),
    treeUsage: async () => (await task.usage()).tree,
    rules: async () => (await muster.rules()).map(({ name }) => name),
    schedule: (name, text, terms) => muster.schedule(name, "script", text, inSnakeCase(terms)),
    schedules: (user) => muster.schedules({ user }),
    onSchedule: (action, name, user) => muster[`${action}Schedule`](name, { user }),
    instruct: async (name, user, text, options) =>
      void (task = await muster.conversation(name, { user }).instruct(text, { options })),
    upload(kind, path, name) {
      if (kind === "path") return muster.upload({ path });
      return muster.upload(kind === "bytes" ? readFileSync(path) : createReadStream(path), { name });
    },
    read: async (file) => Buffer.from(await muster.read(file)).toString(),
    download: (file, path) => muster.download(file, path),
    fileUrl: (file) => muster.fileUrl(file),
    attach: async (text, files, fields) => (await muster.submit("script", text, { files, ...fields })).result(),
    deleteRule: (name) => muster.deleteRule(name),
  };
  for (const [name, ...values] of instructions) {
    print({ result: (await requests[name](...values).catch(shown)) ?? null });
  }
}

if (settings.traces) new (await import("@opentelemetry/sdk-trace-node")).NodeTracerProvider().register();

if (Array.isArray(settings)) {
  await request(settings);
} else if (settings.className) {
  class Scripted extends Agent {
    static options = { access: "owner", taskSlots: settings.slots, strict: settings.strict };

    onTask(task) {
      return handler(task);
    }
  }
  const hosting = host({ [settings.className]: Scripted }, { key });
  if (settings.closesOnSigterm) process.once("SIGTERM", () => hosting.close());
  await hosting.ready;
  console.error("Serving");
} else {
  const { capability, drainMs, slots, version, continues, timeoutMs, name, probePort, strict } = settings;
  const options = { slots, version, continues, timeoutMs, sticky: settings.stickyMs ?? settings.sticky };
  const worker = new Worker({ key, drainTimeoutMs: drainMs, name, probePort, strict });
  worker.task(capability, options, handler);
  for (const label of settings.middleware ?? []) worker.middleware(noting(label));
  if (settings.probe) worker.task("probe", () => null);
  if (settings.sells) {
    const { capability: sold, ...terms } = settings.sells;
    worker.task(sold, { slots, ...terms }, handler);
    for (const type of ["note", "vote"]) worker.on(type, { slots }, handler);
  }
  await worker.run();
}
