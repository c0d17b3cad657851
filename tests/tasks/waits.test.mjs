// Tasks that wait without a worker: for a person, for children, for a time.

import assert from "node:assert/strict";
import { once } from "node:events";
import http from "node:http";
import { json } from "node:stream/consumers";
import { describe, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import {
  act,
  answers,
  approval,
  call,
  chunksOf,
  DAY_MS,
  delegate,
  idsOf,
  partOf,
  typesOf,
  write,
} from "../harness/conversations.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { said } from "../harness/mcp.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";

const LIMITS = ["limits.waits_per_task_max=3", "limits.open_children_max=3", "limits.task_depth_max=4"];

describe("waiting", () => {
  const world = onQueues(["queue.grace_ms=200", "webhooks.allow_private=127.0.0.1/32", ...LIMITS]);
  async function claimed(terms, slots = 1) {
    const fleet = await world.fleet();
    await credit(world.server, fleet.client, "10");
    const worker = await fleet.worker({ slots });
    const task = await fleet.give(terms);
    const answer = (body) => fleet.ask(fleet.client, `POST /${task.id}/answers`, body);
    return { fleet, worker, task, answer, claim: await worker.next() };
  }

  test("a worker that keeps its claim hears of answers, and may keep them from ending a step", async () => {
    for (const [ends_step, kept] of [
      [undefined, ["wait", "text", "answer", "step"]],
      [false, ["wait", "answer", "step"]],
    ]) {
      const { fleet, worker, task, claim, answer } = await claimed();
      await act(worker, "renew", claim, { questions: [approval("q", { ends_step })] });
      await write(worker, claim, "unfinished");
      await answer(answers("q", true));
      const { answer: given, answered_at, ...event } = await worker.next("task.answered");
      assert.ok(answered_at >= task.created_at);
      assert.deepEqual([event, given.value], [{ task_id: task.id, question: "q" }, true]);
      await act(worker, "fail", claim, { error: "x", retry_in_ms: 0 });
      await write(worker, await worker.next(), { type: "step" });
      assert.deepEqual(typesOf((await fleet.ok(fleet.client, `GET /${task.id}/history`))[0].parts), kept);
    }
  });

  test("a waiting task is announced, and shown with what it waits for", async (t) => {
    const { fleet, worker, task, claim } = await claimed();
    let delivery;
    const receiver = http.createServer((request, response) =>
      json(request)
        .then((body) => (delivery = body))
        .then(() => response.end()),
    );
    await once(receiver.listen(0, "127.0.0.1"), "listening");
    t.after(() => receiver.close());
    const subscription = { url: `http://127.0.0.1:${receiver.address().port}`, events: ["task.input_needed"] };
    await world.server.ok("POST", "/api/v1/webhooks", { key: fleet.client.key, body: subscription });
    const client = await fleet.line(fleet.client);
    await act(worker, "release", claim, { questions: [approval("q")], sleep_ms: DAY_MS });

    await until("the webhook", () => delivery);
    for (const shown of [await fleet.show(task), (await client.next("task.input_needed")).task, delivery.data.task]) {
      assert.deepEqual(
        [shown.input_needed, shown.questions, shown.waiting_for],
        [true, [approval("q")], ["input", "time"]],
      );
    }
    for (const command of ["tasks", "top"]) {
      assert.match(
        (await muster([command, "--url", world.server.url, "--token", fleet.owner.token])).stdout,
        /waiting for input, time/,
      );
    }
    await becomes(() => metric(world.server, "muster_tasks_parked"), 1);
  });

  test("a released task holds no slot, outlasts a restart and its deadline, and uses no try", async () => {
    const { fleet, worker, task, claim, answer } = await claimed({ deadline_ms: 120_000, tries_max: 1 });
    await write(worker, claim, "May I? ", call("c1"));
    await act(worker, "release", claim, { questions: [approval("q")] });
    await fleet.give();
    await act(worker, "complete", await worker.next());
    assert.equal((await fleet.ask(worker.agent, `POST /${task.id}/claim`)).status, 409);
    await world.server.kill();
    await world.server.startAgain();
    await world.advance(DAY_MS);

    const other = await fleet.worker();
    assert.deepEqual((await answer(answers("q", true))).data, { questions: [] });
    const again = await other.next();
    const [{ parts }] = await fleet.ok(other.agent, `GET /${task.id}/history`);
    assert.deepEqual(parts.at(-1), { type: "answer", question: "q", value: true, by: "client", seq: again.last_seq });
    await write(other, again, "Paid.");
    await act(other, "complete", again);
    const chunks = await chunksOf(fleet, task);
    assert.deepEqual(typesOf(chunks.map(partOf)), ["text", "tool_call", "step", "wait", "answer", "text"]);
    assert.deepEqual(
      [chunks.some(({ restart }) => restart), (await fleet.reaches(task, "completed")).tries],
      [false, 0],
    );
  });

  test("a worker that renews with a question reads the answer from the stream, and its loss uses no try", async () => {
    const { fleet, worker, task, claim, answer } = await claimed({ tries_max: 1 });
    const reader = await world.connections.reader(world.server, worker.agent, task, { parts: true });
    await act(worker, "renew", claim, { questions: [{ id: "name", kind: "input", prompt: "Who?" }] });
    await fleet.ok(fleet.client, `POST /${task.id}/messages`, { content: "Ada" });
    await becomes(() => reader.chunks.at(-1)?.part.value, "Ada");
    await act(worker, "renew", claim, { questions: [approval("q")] });
    worker.close();
    await fleet.reaches(task, "pending");
    const other = await fleet.worker();
    await answer(answers("q", false));
    assert.equal((await other.next()).task.tries, 0);
  });

  test("a release that crosses the last answer requeues the task for the same worker", async () => {
    const { worker, claim, answer } = await claimed();
    await act(worker, "renew", claim, { questions: [approval("q")] });
    await answer(answers("q", true));
    await act(worker, "release", claim);
    assert.equal((await worker.next("task.assigned", 10_000)).attempt, 2);
  });

  test("the first answer wins, and a refused request stores nothing", async () => {
    const { fleet, worker, task, claim, answer } = await claimed();
    await act(worker, "release", claim, { questions: [approval("a"), approval("b")] });
    for (const [field, wrong] of [
      ["question", { question: "c", value: true }],
      ["value", { question: "b", value: "yes" }],
      ["value", { question: "b" }],
    ]) {
      assertRefused(await answer({ answers: [{ question: "a", value: false }, wrong] }), 422, "VALIDATION_ERROR", {
        field: `answers[1].${field}`,
      });
    }
    assert.deepEqual(idsOf((await answer(answers("a", true))).data.questions), ["b"]);
    assert.equal((await answer(answers("a", true))).status, 200);
    assertRefused(await answer(answers("a", false)), 409, "ALREADY_ANSWERED");
    assert.deepEqual(typesOf((await chunksOf(fleet, task)).map(partOf)), ["step", "wait", "answer"]);
  });

  test("at expiry a question takes its default, and without one the task fails and is refunded", async () => {
    const { fleet, worker, task, claim } = await claimed({ price: "4" });
    await act(worker, "release", claim, { questions: [approval("a", { default: false })], expires_ms: 60_000 });
    await world.advance(61_000);
    const again = await worker.next();
    assert.deepEqual((await chunksOf(fleet, task)).at(-1).part, {
      type: "answer",
      question: "a",
      value: false,
      by: "default",
    });
    await act(worker, "release", again, { questions: [approval("b")] });
    await world.advance(7 * DAY_MS + 1_000);
    assert.equal((await fleet.reaches(task, "failed")).error.type, "input_expired");
    assert.deepEqual((await money(world.server, fleet.client)).map(Number), [10, 0]);
  });

  test("a named provider without a pool hears of its task again after the answer", async () => {
    const fleet = await world.fleet();
    const provider = await fleet.line(await fleet.agent());
    const { id } = await fleet.give({ provider_agent_id: provider.agent.id });
    await provider.next("task.created");
    await fleet.ok(provider.agent, `POST /${id}/chunk`, { content: "a" });
    await fleet.ok(provider.agent, `POST /${id}/release`, { questions: [approval("q")] });
    await fleet.ok(fleet.client, `POST /${id}/answers`, answers("q", true));
    await provider.next("task.created");
    await fleet.ok(provider.agent, `POST /${id}/chunk`, { content: "b" });
    await fleet.ok(provider.agent, `PUT /${id}/complete`);
    assert.deepEqual(typesOf((await fleet.ok(fleet.client, `GET /${id}/history`))[0].parts), [
      "text",
      "step",
      "wait",
      "answer",
      "text",
    ]);
  });

  test("a sleep holds for every worker, and the deadline runs on", async () => {
    const { fleet, worker, task, claim } = await claimed({ deadline_ms: 600_000 });
    await act(worker, "release", claim, { sleep_ms: 60_000 });
    assert.deepEqual(await fleet.ok(await fleet.agent(), "POST /claim"), []);
    await world.advance(61_000);
    await act(worker, "release", await worker.next(), { sleep_ms: DAY_MS });
    await world.advance(600_000);
    assert.equal((await fleet.reaches(task, "failed")).error.type, "deadline_exceeded");
  });

  test("one worker with one slot finishes a tree three deep, and pays itself nothing", async () => {
    const fleet = await world.fleet();
    async function countLeaves(claim, line) {
      const { depth } = claim.task.input;
      if (depth === 3) return act(line, "complete", claim, { output: 1 });
      // A later attempt finds the same children by their keys.
      const children = await Promise.all(
        ["left", "right"].map((key) =>
          delegate(line, claim, { input: { depth: depth + 1 }, price: "1", idempotency_key: key }),
        ),
      );
      if (children.some(({ status }) => status !== "completed"))
        return act(line, "release", claim, { tasks: idsOf(children) });
      return act(line, "complete", claim, { output: children[0].output + children[1].output });
    }
    const { agent } = await fleet.worker({ does: countLeaves });
    await credit(world.server, agent, "20");
    const root = await fleet.reaches(
      await fleet.give({ input: { depth: 0 }, external_client: "ada", tries_max: 1 }),
      "completed",
    );
    assert.equal(root.output, 8);
    const children = await fleet.ok(agent, `GET ?parent_task_id=${root.id}`);
    assert.deepEqual(
      children.map((child) => [child.parent_task_id, child.external_client]),
      [
        [root.id, "ada"],
        [root.id, "ada"],
      ],
    );
    assert.deepEqual((await money(world.server, agent)).map(Number), [20, 0]);
    await assertSound(world.server);
  });

  test("a child's key outlasts other keys, and holds for another agent of the pool", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const create = ({ agent }) =>
      fleet.ok(
        agent,
        "POST",
        { capability: "nobody", parent_task_id: task.id },
        { headers: { "idempotency-key": "child" } },
      );
    const child = await create(worker);
    await act(worker, "release", claim, { sleep_ms: 2 * DAY_MS });
    worker.close();
    await world.server.advanceClock(3 * DAY_MS, { purge: true });
    const other = await fleet.worker();
    await other.next();
    assert.equal((await create(other)).id, child.id);
  });

  test("a parent that is cancelled or fails cancels its descendants; one that completes does not", async () => {
    for (const [end, status] of [
      ["cancel", "cancelled"],
      ["fail", "cancelled"],
      ["complete", "in_progress"],
    ]) {
      const { fleet, worker, task, claim } = await claimed({}, 3);
      const child = await delegate(worker, claim);
      const grandchild = await delegate(worker, await worker.next());
      await worker.next();
      await (end === "cancel"
        ? fleet.ok(fleet.client, `POST /${task.id}/cancel`)
        : act(worker, end, claim, end === "fail" ? { retry: false } : {}));
      for (const { id } of [child, grandchild])
        await becomes(async () => (await fleet.ok(worker.agent, `GET /${id}`)).status, status);
    }
  });

  test("a child's key belongs to its parent, and a repeat shows the child as it is now", async () => {
    const { fleet, worker, task } = await claimed({}, 5);
    const create = ({ id }) =>
      fleet.ok(
        worker.agent,
        "POST",
        { capability: fleet.capability, parent_task_id: id },
        { headers: { "idempotency-key": "child" } },
      );
    const child = await create(task);
    const claim = await worker.next();
    assert.notEqual((await create(child)).id, child.id);
    await act(worker, "complete", claim, { output: 7 });
    assert.equal((await create(task)).output, 7);
  });

  test("an answer to a child does not keep its parent's unfinished step", async () => {
    const { fleet, worker, task, claim, answer } = await claimed({}, 2);
    const child = await delegate(worker, claim);
    await write(worker, claim, "lost");
    await act(worker, "release", await worker.next(), { questions: [approval("q")] });
    await answer(answers(`${child.id}:q`, true));
    await worker.next();
    await act(worker, "fail", claim, { retry_in_ms: 0 });
    const again = await worker.next();
    await write(worker, again, "whole");
    await act(worker, "complete", again);
    const [{ parts }] = await fleet.ok(fleet.client, `GET /${task.id}/history`);
    assert.deepEqual(
      parts.map(({ text, type }) => text ?? type),
      ["wait", "answer", "whole"],
    );
  });

  test("a task goes on waiting when its worker fails, and waits for children after an approval", async () => {
    const { fleet, worker, task, claim, answer } = await claimed();
    await act(worker, "renew", claim, { questions: [approval("a")] });
    await act(worker, "fail", claim, { retry_in_ms: 0 });
    assert.equal((await fleet.show(task)).status, "pending");
    await answer(answers("a", true));
    const again = await worker.next();
    await act(worker, "renew", again, { questions: [approval("b")] });
    await answer(answers("b", true));
    await act(worker, "release", again, { tasks: [(await delegate(worker, again, { capability: "nobody" })).id] });
    assert.deepEqual((await fleet.show(task)).waiting_for, ["tasks"]);
  });

  test("a client gets at neither its worker's checkpoint nor its children's input", async () => {
    const { fleet, worker, task, claim } = await claimed();
    const own = await fleet.worker();
    const reassign = ({ agent }) =>
      fleet.ask(fleet.client, `POST /${task.id}/reassign`, { provider_agent_id: agent.id, from: "start" });
    await act(worker, "release", claim, { sleep_ms: 3_600_000, checkpoint: "secret" });
    assert.equal((await reassign(own)).status, 200);
    const again = await own.next();
    const tasks = [
      (await delegate(own, again, { capability: "nobody", input: "secret", metadata: { a: "secret" } })).id,
    ];
    await act(own, "release", again, { tasks });
    const listed = await fleet.ok(fleet.client, `GET ?parent_task_id=${task.id}`);
    assert.deepEqual([idsOf(listed), (await reassign(worker)).status], [tasks, 409]);
    assert.doesNotMatch(JSON.stringify([again, listed]), /secret/);
  });

  test("only a task's worker creates its children", async () => {
    const { fleet, task } = await claimed();
    for (const agent of [fleet.client, await fleet.agent()]) {
      const { error } = await fleet.ask(agent, "POST", { capability: fleet.capability, parent_task_id: task.id });
      assert.equal(error?.field, "parent_task_id", JSON.stringify(error));
    }
  });

  test("MCP callers discover, wait, answer and cancel; MCP workers ask", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const [caller, worker] = await Promise.all(
      [fleet.client, agent].map(async (who) => {
        const client = await world.connections.mcp(world.server, who);
        return async (name, args) => said(await client.callTool({ name, arguments: args }));
      }),
    );
    assert.deepEqual(idsOf((await caller("discover_agents", { capability: fleet.capability })).agents), [agent.id]);
    const { id: task_id } = await caller("send_turn", {
      conversation: "c",
      capability: fleet.capability,
      message: "refund",
    });
    const waiting = caller("wait_task", { task_id });
    await worker("claim_task", {});
    await worker("release_task", { task_id, questions: [approval("q")], checkpoint: { step: 1 } });
    assert.deepEqual((await waiting).questions, [approval("q")]);
    assert.deepEqual((await caller("answer_task", { task_id, ...answers("q", true) })).questions, []);
    assert.match(JSON.stringify(await worker("claim_task", {})), /"state":\{"step":1\}/);
    assert.deepEqual(typesOf((await worker("get_history", { task_id })).turns[0].parts), ["step", "wait", "answer"]);
    const ending = caller("wait_task", { task_id });
    await caller("cancel_task", { task_id });
    assert.equal((await ending).status, "cancelled");
  });

  test("a malformed or oversized wait is refused by its field, and the claim stays", async () => {
    const { fleet, worker, task, claim } = await claimed();
    for (const [field, body] of [
      ["questions", { questions: range(33).map((n) => approval(`${n}`)) }],
      ["questions[1].id", { questions: [approval("a"), approval("a")] }],
      ["questions[0].kind", { questions: [{ id: "a", kind: "poll" }] }],
      ["questions[0].default", { questions: [approval("a", { default: "no" })] }],
      ["expires_ms", { questions: [approval("a")], expires_ms: 31 * DAY_MS }],
      ["sleep_ms", { sleep_ms: 31 * DAY_MS }],
      ["tasks", { tasks: [task.id] }],
    ]) {
      assertRefused(await fleet.ask(worker.agent, `POST /${task.id}/release`, body), 422, "VALIDATION_ERROR", {
        field,
      });
    }
    assert.deepEqual(await chunksOf(fleet, task), []);
    for (const id of "abc") await act(worker, "renew", claim, { questions: range(32).map((n) => approval(id + n)) });
    assert.equal((await worker.say("renew", claim, { questions: [approval("d")] })).reason, "limit_reached");
  });

  test("trees have a width and a depth, and metadata a size", async () => {
    const { fleet, worker, claim } = await claimed({ metadata: { order: 7 } }, 10);
    assert.deepEqual(claim.task.metadata, { order: 7 });
    assertRefused(
      await fleet.ask(fleet.client, "POST", { capability: "a", metadata: { text: "x".repeat(4_096) } }),
      422,
      "VALIDATION_ERROR",
      { field: "metadata" },
    );
    const oneMore = async ({ task }) =>
      (await worker.push("task.create", { capability: "nobody", parent_task_id: task.id })).reason;
    let deepest = claim;
    for (let depth = 1; depth < 4; depth += 1) deepest = await delegate(worker, deepest).then(() => worker.next());
    assert.equal(await oneMore(deepest), "limit_reached");
    assert.deepEqual(
      [await oneMore(claim), await oneMore(claim), await oneMore(claim)],
      [undefined, undefined, "limit_reached"],
    );
  });
});
