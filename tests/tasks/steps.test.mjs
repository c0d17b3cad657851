// Step records as a worker without a library writes them: who gets them, who sees them, their limits and their end.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, answers, approval, delegate, textOf, write } from "../harness/conversations.mjs";
import { range } from "../harness/hosted-load.mjs";
import { onQueues } from "../harness/queues.mjs";
import { commit, logLine, record } from "../harness/step-records.mjs";

const codesOf = ({ warnings = [] }) => warnings.map(({ code }) => code);

const LIMITS = [
  "limits.steps_per_task_max=300",
  "limits.step_bytes_per_task_max=4000000",
  "limits.log_lines_per_task_max=3",
];

describe("step records", () => {
  const world = onQueues([
    "queue.grace_ms=200",
    "limits.waits_per_task_max=2",
    "limits.questions_per_wait_max=1",
    ...LIMITS,
  ]);
  async function claimed({ terms, isForeign } = {}) {
    const fleet = await world.fleet();
    const owner = isForeign ? await world.server.user() : fleet.owner;
    const agent = await fleet.agent({ owner });
    const worker = await fleet.worker({ agent, records: {} });
    const task = await fleet.give({ ...terms, ...(isForeign && { provider_agent_id: agent.id }) });
    return { fleet, owner, worker, task, claim: await worker.next() };
  }

  test("a task with records goes only to a worker that reads them, in pages, and an older revision changes nothing", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const large = "x".repeat(100_000);
    for (const n of range(30)) await commit(worker, claim, [record(n + 1, `s${n}`, { result: large })]);
    await commit(worker, claim, [record(1, "s0", { revision: 0, result: "stale" })]);
    const older = await fleet.worker();
    await worker.push("work.ready", { slots: 0 });
    await act(worker, "release", claim, { delay_ms: 0 });
    const other = await fleet.give();
    assert.equal((await older.next()).task.id, other.id);
    await older.push("work.ready", { slots: 5 });

    const reader = await fleet.worker({ records: {} });
    const { records: first } = await reader.next();
    const all = [...first.records];
    for (let { next } = first; next !== null;) {
      const page = await fleet.ok(reader.agent, `GET /${task.id}/records?from=${next}`);
      all.push(...page.records);
      next = page.next;
    }
    assert.ok(first.records.length < 30);
    assert.deepEqual(
      all.map(({ number, result }) => [number, result === large]),
      range(30).map((n) => [n + 1, true]),
    );
    assert.deepEqual(older.all("task.assigned"), []);
  });

  test("the limits of a task's records are named", async () => {
    const { worker, claim } = await claimed();
    const refusal = async (records) => JSON.stringify(await worker.say("renew", claim, { records }));
    assert.match(await refusal([record(301, "many")]), /limits\.steps_per_task_max/);
    let last;
    for (const n of range(22)) last = await refusal([record(n + 1, `s${n}`, { result: "x".repeat(200_000) })]);
    assert.match(last, /limits\.step_bytes_per_task_max/);
  });

  test("only open questions are limited, and a claim brings the answer with its record", async () => {
    const { fleet, worker, task, claim } = await claimed();
    let held = claim;
    for (const n of range(5)) {
      const waiting = record(n + 1, `q${n}`, {
        kind: "approval",
        status: "waiting",
        question: `q${n}`,
        order: undefined,
      });
      await act(worker, "renew", held, { records: [waiting], questions: [approval(`q${n}`)] });
      await act(worker, "release", held, { wake_at_first: true, unanswered: [`q${n}`] });
      await fleet.ok(fleet.client, `POST /${task.id}/answers`, answers(`q${n}`, true));
      held = await worker.next();
      assert.equal(held.records.records[n].outcome.value, true);
    }
    for (const id of ["a", "b"]) await act(worker, "renew", held, { questions: [approval(id)] });
    assert.match(JSON.stringify(await worker.say("renew", held, { questions: [approval("c")] })), /waits_per_task_max/);
  });

  test("another owner's client sees no step or log", async () => {
    const { fleet, owner, worker, task, claim } = await claimed({ isForeign: true });
    const records = [
      record(1, "look", { result: "secret" }),
      record(2, "try", { status: "caught", error: { message: "secret" } }),
    ];
    await commit(
      worker,
      claim,
      records,
      ["a", "b", "c", "d", "secret"].map((text) => logLine(text)),
    );
    await commit(worker, claim, [], [logLine("secret")]);
    const seen = (who) =>
      Promise.all(["steps", "steps/1", "steps/2", "logs"].map((path) => fleet.ok(who, `GET /${task.id}/${path}`)));
    for (const who of [fleet.client, fleet.owner]) {
      assert.deepEqual(await fleet.ok(who, `GET /${task.id}/steps`), []);
      assert.deepEqual(await fleet.ok(who, `GET /${task.id}/logs`), []);
      assert.equal(await fleet.refusal(who, `GET /${task.id}/steps/1`), "NOT_FOUND");
    }
    for (const who of [worker.agent, owner]) {
      const [list, look, , logs] = await seen(who);
      assert.deepEqual([list[1].error_reason, look.result, logs.length], ["secret", "secret", 3]);
    }
    assert.equal(await fleet.refusal(fleet.client, `GET /${task.id}/records`), "FORBIDDEN");
  });

  test("the console and the command show the steps as text, and the console retries from one", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const error = { type: "Error", message: "declined <b>", details: { step: "<i>pay" } };
    const records = [
      record(1, "look", { result: 1 }),
      record(2, "reserve", { result: 2 }),
      record(3, "<i>pay", { status: "failed", error }),
    ];
    await commit(worker, claim, records, [logLine("a <u>line")]);
    await act(worker, "fail", claim, { error, retry: false });
    const { server } = world;
    const cookie = await cookieOf(server, fleet.owner.token);
    const page = async (path) =>
      (await server.request("GET", `/console/tasks/${task.id}${path}`, { headers: { cookie } })).text;
    for (const html of [await page(""), await page("/steps"), await page("/steps/3")]) {
      assert.match(html, /&lt;i&gt;pay/);
      assert.doesNotMatch(html, /<i>pay|<u>line|declined <b>/);
    }
    assert.match(await page("/steps/2"), /Retry from here/);
    const { stdout, stderr } = await muster([
      "task",
      "show",
      task.id,
      "--url",
      server.url,
      "--token",
      fleet.owner.token,
    ]);
    for (const text of [/look/, /<i>pay.*declined/, /a <u>line/]) assert.match(stdout, text, stderr);

    await submit(server, `tasks/${task.id}/retry`, { from: "2" }, { cookie, origin: server.url });
    const retry = await worker.next();
    assert.deepEqual(
      retry.records.records.map(({ name, status }) => `${name} ${status}`),
      ["look completed", "<i>pay pending"],
    );
  });

  test("a retry gets the end of a child that it has kept, also after its next wait", async () => {
    const { fleet, worker, task, claim } = await claimed();
    await worker.push("work.ready", { slots: 2, records: {} });
    const children = [{ task: { capability: fleet.capability, key: "only" } }];
    const create = async ({ id }) => (await fleet.ok(worker.agent, `POST /${id}/children`, { children }))[0].child;
    const child = await create(task);
    await act(worker, "complete", await worker.next(), { output: 7 });
    await act(worker, "fail", claim, { error: "x", retry: false });
    const retry = await fleet.ok(fleet.client, `POST /${task.id}/retry`);
    const retried = await worker.next();
    assert.equal((await create(retry)).id, child.id);
    const records = [record(1, "child", { kind: "call", status: "waiting", child: child.id })];
    await act(worker, "release", retried, { records, wake_at_first: true, tasks: [child.id] });
    assert.equal((await worker.next()).records.records[0].outcome.output, 7);
  });

  for (const [from, reads] of [
    [undefined, true],
    ["pay", true],
    ["start", false],
  ]) {
    test(`another agent that holds a retry from ${from ?? "the failure"} ${reads ? "reads the" : "reads no"} kept child`, async () => {
      const { fleet, worker, task, claim } = await claimed();
      await worker.push("work.ready", { slots: 2, records: {} });
      const children = [{ task: { capability: fleet.capability, key: "only" }, record: 1 }];
      const create = async ({ agent }, { id }) =>
        (await fleet.ok(agent, `POST /${id}/children`, { children }))[0].child;
      const child = await create(worker, task);
      const [ofChild, output] = [await worker.next(), "x".repeat(10_000)];
      await write(worker, ofChild, "text");
      await act(worker, "complete", ofChild, { output });
      await commit(worker, claim, [
        record(1, "child", { kind: "call", status: "waiting", child: child.id, order: undefined }),
        record(2, "pay", { status: "failed" }),
      ]);
      await worker.push("work.ready", { slots: 0 });
      await act(worker, "fail", claim, { error: "x", retry: false });

      const other = await fleet.worker({ records: {} });
      const refusalFor = ({ agent }) => fleet.refusal(agent, `GET /${child.id}`);
      assert.equal(await refusalFor(other), "NOT_FOUND", "before the retry");
      const retry = await fleet.ok(fleet.client, `POST /${task.id}/retry`, { from });
      const retried = await other.next();
      assert.equal((await create(other, retry)).id === child.id, reads);
      assert.equal(await refusalFor({ agent: await fleet.agent() }), "NOT_FOUND", "an agent that holds no retry");
      assert.equal(await refusalFor(other), reads ? undefined : "NOT_FOUND");
      if (!reads) return;
      assert.equal((await fleet.ok(other.agent, `GET /${child.id}`)).output, output);
      assert.equal(textOf((await fleet.ok(other.agent, `GET /${child.id}/history?limit=1`))[0]), "text");
      await act(other, "complete", retried);
      assert.equal(await refusalFor(other), "NOT_FOUND", "after the retry");
    });
  }

  test("reassigning keeps the progress for its own worker", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const progress = { records: [record(1, "pay")], checkpoint: "paid" };
    await act(worker, "release", claim, { ...progress, questions: [approval("q")] });
    await fleet.ok(fleet.client, `POST /${task.id}/reassign`, { provider_agent_id: worker.agent.id });
    await fleet.ok(fleet.client, `POST /${task.id}/answers`, answers("q", true));

    const { records, checkpoint } = await worker.next();
    assert.deepEqual([records.records[0].name, checkpoint.state], ["pay", "paid"]);
  });

  test("reassigning to another agent needs `from` if that agent would repeat work", async () => {
    for (const [progress, from] of [
      [{ records: [record(1, "pay")] }, "start"],
      [{ checkpoint: { paid: true } }, "start"],
      [{ records: [record(1, "nap", { kind: "sleep", status: "waiting" })] }, undefined],
    ]) {
      const { fleet, worker, task, claim } = await claimed();
      await act(worker, "release", claim, { ...progress, sleep_ms: 3_600_000 });
      const successor = await fleet.worker({ records: { strict: true } });
      const reassign = (more) =>
        fleet.ask(fleet.client, `POST /${task.id}/reassign`, { provider_agent_id: successor.agent.id, ...more });

      assert.equal((await reassign({ from: "pay" })).error.field, "from");
      if (from) assert.match((await reassign()).error.message, /Set `from` to "start"/);
      assert.deepEqual(codesOf((await reassign({ from })).data), []);
      assert.deepEqual(await fleet.ok(fleet.client, `GET /${task.id}/steps`), []);

      const again = await successor.next();
      assert.deepEqual([again.task.id, again.checkpoint], [task.id, null]);
    }
  });

  test("a task that has asked a question cannot start over, because its answer is about the old work", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const records = [record(1, "q", { kind: "approval", status: "waiting" })];
    await act(worker, "release", claim, { records, questions: [approval("q")] });
    const reassignment = { provider_agent_id: (await fleet.worker()).agent.id, from: "start" };
    const { error } = await fleet.ask(fleet.client, `POST /${task.id}/reassign`, reassignment);
    assert.match(error.message, /has asked a question/);
  });

  test("a cancellation or a failure reaches below a completed child, but not into a seller's finished work", async () => {
    for (const ending of ["cancel", "fail"]) {
      const { fleet, worker, task, claim } = await claimed();
      await worker.push("work.ready", { slots: 3 });
      await delegate(worker, claim);
      const child = await worker.next();
      const grandchild = await delegate(worker, child);
      await act(worker, "complete", child);

      const sellers = await world.fleet();
      const seller = await sellers.worker({ slots: 2 });
      await delegate(worker, claim, { capability: sellers.capability, audience: "anybody" });
      const order = await seller.next();
      const sellersOwn = await delegate(seller, order);
      await act(seller, "complete", order);

      if (ending === "cancel") await fleet.ok(fleet.client, `POST /${task.id}/cancel`);
      else await act(worker, "fail", claim, { error: "no", retry: false });
      await fleet.reaches(grandchild, "cancelled");
      assert.deepEqual(codesOf(await fleet.show(task)), []);
      assert.equal((await sellers.ok(seller.agent, `GET /${sellersOwn.id}`)).status, "in_progress");

      // A retry would skip the completed child, and so lose the grandchild's work.
      const retry = ({ id }, agent = fleet.client) => fleet.ask(agent, `POST /${id}/retry`);
      assert.ok((await retry(task)).error.message.includes(grandchild.id));
      assert.equal((await retry(grandchild, worker.agent)).status, 201);
      assert.equal((await retry(task)).status, 201);
    }
  });

  test("a steering message is marked as unread once the worker has reported it", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const send = (content) => fleet.ok(fleet.client, `POST /${task.id}/messages`, { content });
    const read = await send("read");
    await act(worker, "stream_chunk", claim, { part: { type: "message", id: read.id, text: "read" } });
    await send("late");
    await act(worker, "renew", claim, { warnings: [{ code: "message_unread", message: "m", remedy: "r" }] });
    await act(worker, "complete", claim);

    const messages = await fleet.ok(fleet.client, `GET /${task.id}/messages`);
    assert.deepEqual(
      messages.map(({ unread }) => unread),
      [undefined, true],
    );
  });

  test("cancelling a completed task with descendants reaches its open child", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const child = await delegate(worker, claim);
    await act(worker, "complete", claim);
    await fleet.ok(fleet.client, `POST /${task.id}/cancel`, { descendants: true });
    assert.equal((await fleet.ok(fleet.owner, `GET /${child.id}`)).status, "cancelled");
  });
});
