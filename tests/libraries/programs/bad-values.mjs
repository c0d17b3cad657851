// A worker that passes a bad value to an operation. ../bad-values.test.mjs has the table.

import { Fatal, Retry, Worker } from "muster-agents";

function fail(error, fields) {
  throw Object.assign(error, fields);
}

const circular = {};
circular.self = circular;
const VALUES = {
  object: new WeakMap(),
  circular,
  unreadable: Object.create(null, { field: { enumerable: true, get: () => fail(new Error("unreadable")) } }),
  bottomless: Array.from({ length: 20_000 }).reduce((inner) => ({ inner }), {}),
  deep: Array.from({ length: 100 }).reduce((inner) => ({ inner }), {}),
  surrogate: "\ud800",
  number: -1n,
};
const cron = "0 0 1 1 *";

const OPERATIONS = {
  write: (task, bad) => task.write(bad),
  part: (task, bad) => task.part({ type: "data", name: "a", data: bad }),
  "step result": (task, bad) => task.step("a", () => bad),
  "step argument": (task, bad) => task.step("a", () => 1, bad),
  "step name": (task, bad) => task.step({ name: bad, id: bad }, () => 1),
  "step timeout": (task, bad) => task.step({ name: "a", timeoutMs: bad }, () => 1),
  "step backoff": (task, bad) => task.step({ name: "a", retries: 1, backoffMs: bad }, () => fail(new Error())),
  "step error": (task, bad) => task.step("a", () => fail(new Error(), { name: bad, message: bad })),
  "step user message": (task, bad) => task.step("a", () => fail(new Fatal("no", { userMessage: bad }))),
  "step retry delay": (task, bad) => task.step({ name: "a", retries: 1 }, () => fail(new Retry(bad))),
  "race result": (task, bad) => task.race({ a: () => bad }),
  "call input": (task, bad) => task.call("echo", [bad]),
  "call option": (task, bad) => task.call("echo", 1, { metadata: { bad } }),
  "call target": (task, bad) => task.call(bad, 1),
  async "call beside another"(task, bad) {
    const calls = [task.call("echo", 1), task.call("echo", 2, { metadata: { bad } })];
    const [good, failed] = await Promise.allSettled(calls);
    if (good.value === 1 && failed.reason) throw failed.reason;
  },
  "map input": (task, bad) => task.map("echo", [[bad]]).next(),
  "map option": (task, bad) => task.map("echo", [1], { metadata: { bad } }).next(),
  "start input": (task, bad) => task.start("echo", [bad]),
  "start option": (task, bad) => task.start("echo", 1, { metadata: { bad } }),
  "post input": (task, bad) => task.post(bad, { target: "echo" }),
  "post option": (task, bad) => task.post("a", { target: "echo", metadata: { bad } }),
  "schedule input": (task, bad) => task.schedule("a", "echo", [bad], { cron }),
  "schedule option": (task, bad) => task.schedule("a", "echo", "a", { cron, metadata: { bad } }),
  "schedule name": (task, bad) => task.deleteSchedule(bad),
  title: (task, bad) => task.setTitle(bad),
  "approve prompt": (task, bad) => task.approve(bad),
  "ask default": (task, bad) => task.ask("a", { default: bad }),
  "ask timeout": (task, bad) => task.ask("a", { timeoutMs: bad }),
  sleep: (task, bad) => task.sleep(bad),
  "receive name": (task, bad) => task.receive(bad),
  "receive timeout": (task, bad) => task.receive("a", { timeoutMs: bad }),
  "url name": (task, bad) => task.url(bad),
  "file data": (task, bad) => task.file(bad, { name: "a.txt" }),
  "file name": (task, bad) => task.upload("a", { name: bad }),
  use: (task, bad) => task.use({ cost: bad }),
  acquire: (task, bad) => task.acquire({ cost: bad }),
  "keep state": (task, bad) => task.keep(bad),
  "keep name": (task, bad) => task.keep(1, bad),
};
const ENDINGS = {
  "handler result": (bad) => bad,
  "handler error": (bad) => fail(new Fatal(), { message: bad }),
  "handler user message": (bad) => fail(new Fatal("no", { userMessage: bad })),
};

await new Worker()
  .task("echo", (task) => task.input)
  .task("script", async (task) => {
    const [[, operation, value]] = task.options;
    if (operation in ENDINGS) return ENDINGS[operation](VALUES[value]);
    const run = OPERATIONS[operation] ?? fail(new Fatal(`unknown operation: ${operation}`));
    let outcome = "accepted";
    try {
      await run(task, VALUES[value]);
    } catch {
      outcome = "raised";
    }
    return task.step("afterwards", () => outcome);
  })
  .run();
