// The test kit in JavaScript, and under pytest. packages.test.mjs runs the manual's tests on the installed packages.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import path from "node:path";
import { test } from "node:test";
import { NoDeal, Retry, taskType, Worker } from "muster-agents";
import { TestServer } from "muster-agents/testing";
import { pytest } from "../frameworks/lib/pytest.mjs";
import { binary, until } from "../harness/server.mjs";

const DAY_MS = 86_400_000;
const MUSTER_BIN = path.resolve(binary());
process.env.MUSTER_BIN = MUSTER_BIN;

async function serving(t, handler, options) {
  const muster = await TestServer.start(options);
  t.after(() => muster.close());
  muster.serve(new Worker().task("job", handler));
  return muster;
}

test("each operation is cut short once, and the others run once", async (t) => {
  const runs = {};
  const muster = await serving(t, async (task) => {
    for (const name of "ab") {
      await task.step(name, () => void (runs[task.id] = (runs[task.id] ?? "") + name));
      await task.part({ type: "data", name, data: 1 });
    }
    return task.ask("Which?");
  });
  const { result, parts } = await muster.runWithCrashes("job", null, { answers: ({ prompt }) => prompt });
  assert.deepEqual(
    [result, parts.filter(({ type }) => type === "data").map(({ name }) => name)],
    ["Which?", ["a", "b"]],
  );
  assert.deepEqual(new Set(Object.values(runs)), new Set(["ab", "aab", "abb"]));
});

test("a run includes its cleanups and the worker's middleware, and no crash defers twice", async (t) => {
  const muster = await serving(t, async (task) => {
    await task.defer("release", "first");
    await (await task.defer("release", "withdrawn")).withdraw();
    await task.defer("release", "last");
    return "done";
  });
  const seen = {};
  const worker = new Worker().task("release", (task) => (task.text === "last" ? task.sleep(DAY_MS) : null));
  worker.middleware(async ({ task }, next) => {
    await next();
    if (!task.stopReason) (seen[task.outcome.taskId] ??= {})[task.id] = `${task.text} ${task.outcome.output}`;
  });
  muster.serve(worker);
  await muster.runWithCrashes("job");
  const orders = Object.values(seen).map((cleanups) => Object.values(cleanups).join());
  assert.deepEqual(new Set(orders), new Set(["last done,first done"]));
});

test("a crash finds what a handler keeps outside its steps", async (t) => {
  const counts = {};
  const muster = await serving(t, async (task) => {
    counts[task.id] = (counts[task.id] ?? -1) + 1;
    await task.step("save", () => {});
    return counts[task.id];
  });
  await assert.rejects(
    muster.runWithCrashes("job"),
    /after a crash at the step 'save' of 'job'.*"result":0.* became .*"result":1/,
  );
});

test("the kit reports a warning that only a crash causes, and a mock whose step has another name", async (t) => {
  const muster = await TestServer.start();
  t.after(() => muster.close());
  const seen = new Set();
  const worker = new Worker().task("job", async (task) => {
    const isReplay = seen.has(task.id);
    seen.add(task.id);
    await task.step("charge", () => {}, isReplay ? 2 : 1);
    await task.step("notify", () => {});
  });
  muster.serve(worker, { steps: { pay() {}, notify() {} } });
  const { warnings } = await muster.runWithCrashes("job");
  assert.deepEqual(
    warnings.map(({ code }) => code),
    ["step_input_changed"],
  );

  const warn = t.mock.method(console, "warn", () => {});
  await muster.close();
  assert.match(warn.mock.calls[0].arguments[0], /the mocks 'pay', and the steps 'charge' had no mock/);
});

test("skipped time ends sleeps and questions in their turn", async (t) => {
  const reminders = [];
  const muster = await serving(t, async (task) => {
    for (const day of [0, 1, 2]) {
      await task.sleep(DAY_MS);
      await task.step("remind", () => reminders.push(day));
    }
    const ask = () => task.ask("Well?", { default: "silence", timeoutMs: DAY_MS });
    return [await ask(), await ask()];
  });
  const task = await muster.client.submit("job");
  await muster.skip(2.5 * DAY_MS);
  assert.deepEqual(reminders, [0, 1]);
  await muster.skip(3 * DAY_MS);
  assert.deepEqual(await task.result(), ["silence", "silence"]);
});

test("an answer wins against a sleep", async (t) => {
  const muster = await serving(t, (task) =>
    task.race({ answer: () => task.ask("Well?"), late: () => task.sleep(DAY_MS) }),
  );
  assert.equal((await muster.run("job", null, { answers: [1] })).result.name, "answer");
});

test("events are sent as they are awaited, through every crash, and a check knows their waits", async (t) => {
  const awaiting = (name) => async (task) => {
    await task.url("paid");
    const [first, second] = await Promise.all([task.receive(name), task.receive(name)]);
    return [first.body, second.body, await task.receive(name, { timeoutMs: DAY_MS, default: "none" })];
  };
  const muster = await serving(t, awaiting("paid"));
  assert.deepEqual((await muster.runWithCrashes("job", null, { events: { paid: [1, 2] } })).result, [1, 2, "none"]);
  await assert.rejects(
    muster.run("job", null, { events: { paid: [1] } }),
    /waits for event, but nothing in this test can end/,
  );
  const verdictOf = async (handler) => (await muster.check(new Worker().task("job", handler)))[0].verdict;
  const withNewStep = (task) => task.step("new", () => {}).then(() => awaiting("paid")(task));
  assert.deepEqual([await verdictOf(awaiting("paid")), await verdictOf(withNewStep)], ["ok", "diverges"]);
});

test("output before a receive that has timed out is written once", async (t) => {
  const muster = await serving(t, async (task) => {
    await task.write("Hi");
    await assert.rejects(task.receive("paid", { timeoutMs: 10 }), /has not come in time/);
    for (const name of "ab") await task.step(name, () => 1);
  });
  assert.equal((await muster.runWithCrashes("job")).text, "Hi");
});

test("schedules come in their turn, and a crash neither starts nor posts twice", async (t) => {
  const [notes, parents, children] = [[], new Set(), new Set()];
  const note = taskType("note", {});
  const muster = await serving(t, async (task) => {
    if (task.scheduledBy) return task.ask("Well?");
    parents.add(task.id);
    await task.start("child");
    await task.post({ text: "posted" }, { target: note, conversation: "c" });
  });
  const others = new Worker()
    .task("child", ({ id }) => void children.add(id))
    .task(note, (task, { text }) => (notes.push(text), [text, task.options, task.isInstruction]));
  muster.serve(others);
  await muster.runWithCrashes("job");
  assert.deepEqual(
    [(await muster.client.conversation("c").turns()).length, children.size],
    [parents.size, parents.size],
  );

  const text = '{"text": "inner"}';
  const terms = { every_ms: DAY_MS, user: "u", conversation: "c", options: { n: 1 } };
  await muster.client.schedule("daily", note, { text }, terms);
  assert.deepEqual((await muster.skipTo("daily", { user: "u" })).result, [text, { n: 1 }, true]);
  await muster.client.schedule("busy", "job", null, { every_ms: DAY_MS });
  await muster.skip(1.5 * DAY_MS);
  await assert.rejects(muster.skipTo("busy"), /the run of 'busy' was skipped/);
  assert.equal(notes.filter((noted) => noted === text).length, 3);
  await assert.rejects(muster.client.schedule("a", "job", null, { timeZone: "UTC" }), /Did you mean "time_zone"/);
});

test("a turn that posts has a conversation of its own in each crash", async (t) => {
  const muster = await serving(t, async (task) => {
    if (task.isInstruction) return "Hello";
    await task.setTitle("Greeting");
    await task.post("Greet");
    return (await task.history()).length;
  });
  assert.equal((await muster.runWithCrashes("job", "Hi", { conversation: "c" })).result, 1);
  const conversations = await muster.client.conversations({ search: "greeting" });
  assert.ok(conversations.length > 2);
  assert.deepEqual(await muster.client.conversations({ search: "greeting", limit: 2 }), conversations.slice(0, 2));
  for (const { name } of conversations) assert.equal((await muster.client.conversation(name).turns()).length, 2);
});

test("a signed webhook reaches its task, at the address that a setting gives", async (t) => {
  let url;
  const handler = async (task) => {
    await task.step("order", (given) => void (url = given), await task.url("paid"));
    const { raw, headers } = await task.receive("paid", { timeoutMs: DAY_MS });
    return [Buffer.from(raw).toString(), headers["x-signature"]];
  };
  const muster = await serving(t, handler, { settings: ["http.listen=127.0.0.2:0"] });
  const task = await muster.client.submit("job");
  await muster.skip(0);
  assert.equal(new URL(url).hostname, "127.0.0.2");
  await fetch(url, { method: "POST", body: "{ }", headers: { "x-signature": "s" } });
  assert.deepEqual(await task.result(), ["{ }", "s"]);
});

test("a retry is not waited for, and a failure is thrown", async (t) => {
  t.mock.method(console, "error", () => {});
  const muster = await serving(t, () => Promise.reject(new Retry(DAY_MS, "busy")));
  await assert.rejects(muster.run("job", null, { tries_max: 2 }), { name: "TaskFailed", message: /busy/ });
});

test("new code is checked against the tasks that old code has parked", async (t) => {
  const withSteps =
    (...names) =>
    async (task) => {
      for (const name of names) await task.step(name, () => {});
      await task.approve("Go?");
    };
  const muster = await serving(t, withSteps("a"));
  // The server ignores the case of a capability, so the check must too.
  await muster.client.submit("Job");
  const verdicts = async (handler, options) =>
    (await muster.check(new Worker().task("job", handler), options)).map(({ verdict }) => verdict);
  assert.deepEqual(await verdicts(() => {}), ["diverges"]);
  assert.deepEqual(await verdicts(withSteps()), ["diverges"]);
  assert.deepEqual(await verdicts(withSteps("b", "a"), { added: { b: null } }), ["diverges"]);
  assert.deepEqual(await verdicts(withSteps("a", "b"), { added: { b: null } }), ["ok"]);
});

test("agents of several owners deal with each other, and no crash changes what they pay", async (t) => {
  const muster = await serving(t, async (task) => {
    const [found] = await task.discover("write", { online: true });
    const deal = await task.negotiate(found, { offer: "2", limit: "3" });
    await task.call(deal, "tides", { stream: true });
    await task.call(found, null, { capability: "draw", up_to: "1" });
    return deal.amount;
  });
  const writer = await muster.agent("writer", { balance: "1" });
  const worker = new Worker().task("draw", (task) => task.charge("0.1"));
  worker.task("write", { price: "4", floor: "2.5" }, async function* ({ text }) {
    yield { type: "reasoning", text: "Hm." };
    yield text;
  });
  muster.serve(worker, { agent: writer });
  await muster.fund("4");
  const { result, text } = await muster.runWithCrashes("job");
  assert.deepEqual([result, text, await muster.balance(), await muster.balance(writer)], ["3", "tides", "0.9", "4.1"]);
});

test("a crash finds a payment that differs, and money that stays in escrow", async (t) => {
  const muster = await serving(t, async (task) => void (await task.start(task.text, "wait", { price: "1" })));
  const painter = await muster.agent("painter");
  const draw = (task) => (task.text === "wait" ? task.receive("never") : task.charge(task.attempt));
  muster.serve(new Worker().task("draw", draw), { agent: painter });
  await muster.fund("5");
  await assert.rejects(
    muster.runWithCrashes(painter, null, { up_to: "5" }),
    /after a crash at the step 'charge 1' of 'draw', money moved differently than in the run without a crash\. Balance changes: .*painter: 1.* became .*painter: 2/,
  );
  await assert.rejects(muster.runWithCrashes("job", painter.did), /left money in escrow: .*-1 and 1 in escrow/);
});

test("it skips to the end of a vote or a negotiation, and checks a parked handler of messages", async (t) => {
  const muster = await serving(t, async (task) => {
    const winner = await task.vote("desk", "Publish?", ["yes", "no"], { timeoutMs: DAY_MS, quorum: 1 });
    const error = await task.negotiate("did:web:silent", { offer: "1" }).catch((error) => error);
    await task.send("did:test:voter", "Note", winner);
    return [winner, error instanceof NoDeal && error.message];
  });
  const [voter, silent] = [await muster.agent("voter"), await muster.agent("silent", { did: "did:web:silent" })];
  await muster.team("desk", voter, silent);
  const worker = new Worker().on("note", () => {}).on("vote", ({ options }) => options[0]);
  worker.on("Note", async (task) => {
    await task.send(task.sender, "thanks");
    await task.receive("later");
  });
  muster.serve(worker, { agent: voter });
  const { result } = await muster.run("job");
  assert.deepEqual(result, ["yes", "no deal with did:web:silent: the negotiation expired"]);
  const verdicts = async (checked) => (await muster.check(checked, { agent: voter })).map(({ verdict }) => verdict);
  assert.deepEqual(await verdicts(worker), ["ok"]);
  assert.deepEqual(await verdicts(new Worker().on("Note", () => {})), ["diverges"]);
});

test("a relayed stream passes the check, comes once in each retry, and is dropped if it loses a race", async (t) => {
  const job = async (task) => {
    const relay = () => task.call("tell", null, { stream: true });
    if (task.text === "race") return (await task.race({ relay, late: () => task.sleep(DAY_MS / 2) })).name;
    await task.write("<");
    await relay();
    await task.write(">");
    await task.sleep(DAY_MS);
  };
  const muster = await serving(t, job);
  const tell = async (task) => {
    await task.write("A");
    await task.sleep(DAY_MS);
    await task.write("B");
  };
  await muster.serve(new Worker().task("tell", tell));
  let task = await muster.client.submit("job");
  // The first retry continues the child, and the second has only the call's record.
  for (const verdicts of ["ok,ok", "ok"]) {
    const checked = await muster.check(new Worker().task("job", job).task("tell", tell));
    assert.equal(checked.map(({ verdict }) => verdict).join(), verdicts);
    await task.cancel();
    task = await task.retry();
    await muster.skip(1.5 * DAY_MS);
  }
  let text = "";
  for await (const piece of task.textStream()) text += piece;
  assert.equal(text, "<AB>");
  const raced = await muster.run("job", "race");
  assert.deepEqual([raced.result, raced.text], ["late", "late"]);
});

test("it says why a task is held", async (t) => {
  const muster = await TestServer.start({ timeoutMs: 10_000 });
  t.after(() => muster.close());
  const handler = (name) => (task) => task.step(name, () => {}).then(() => task.receive("go"));
  // Only another process's records can hold a task.
  const code = `import { Worker } from "muster-agents"; new Worker().task("job", (${handler})("charge")).run();`;
  const env = { ...muster.env, MUSTER_URL: muster.url };
  const old = spawn(process.execPath, ["-e", code], { cwd: import.meta.dirname, env, stdio: "ignore" });
  t.after(() => old.kill());
  const task = await muster.client.submit("job");
  await until("it is parked", async () => (await task.get()).waiting_for?.includes("event"));
  old.kill();
  await once(old, "exit");

  await muster.serve(new Worker().task("job", handler("pay")));
  await task.notify("go");
  await until("it is held", async () => (await task.get()).hold);
  const now = performance.now.bind(performance);
  t.mock.method(performance, "now", () => 20 * now());
  await assert.rejects(muster.skip(DAY_MS), /held at 'charge', because its code has changed/);
});

test("it says what is missing", async (t) => {
  const muster = await serving(t, (task) => task.ask("Which?"), { timeoutMs: 10_000 });
  await assert.rejects(muster.run("job"), /no answer is left for the question 'Which/);
  // The kit asks its node without a break until it gives up, so its clock runs faster meanwhile.
  const now = performance.now.bind(performance);
  const { mock } = t.mock.method(performance, "now", () => 20 * now());
  await assert.rejects(muster.run("other"), /timed out while waiting for a worker of 'other'/);
  mock.restore();
  await assert.rejects(TestServer.start({ settings: ["no.such=1"] }), /The test node exited.*no\.such/s);
  process.env.MUSTER_BIN = "absent";
  t.after(() => (process.env.MUSTER_BIN = MUSTER_BIN));
  await assert.rejects(TestServer.start(), /Install the package muster-server/);
});

test("the same holds under pytest", async (t) => {
  assert.equal(await pytest(t, ["tests/libraries/programs/test_kit.py"]), 19);
});

test("under pytest, the kit serves other owners' agents and compares the ledger", async (t) => {
  assert.equal(await pytest(t, ["tests/libraries/programs/test_kit_market.py"]), 8);
});
