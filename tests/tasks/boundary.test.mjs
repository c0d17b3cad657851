// The boundary between owners: what a buyer sees of a seller's work, what it can end or delete, and whom a question reaches.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, answers, appFor, Chat, chunksOf, delegate, idsOf, write } from "../harness/conversations.mjs";
import { Files } from "../harness/files.mjs";
import { onQueues } from "../harness/queues.mjs";
import { credentialOf, restAt } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { commit, record } from "../harness/step-records.mjs";
import { idIn, query } from "../harness/stored.mjs";

const SECRET = "house-style";
const ERROR = { type: "Fatal", message: SECRET, details: { traceback: `at ${SECRET}`, step: SECRET, field: SECRET } };
const PUBLIC_ERROR = { type: "Fatal", message: "The provider could not complete the task." };

const assertKeptPrivate = (...seen) => assert.doesNotMatch(JSON.stringify(seen), new RegExp(SECRET));

describe("between a buyer and a seller", () => {
  const world = onQueues();
  const rest = restAt(() => world.server);

  const assertLogged = ({ id }) =>
    until("the log names the agent", () => new RegExp(`may contain erased data.*${id}`).test(world.server.logs));

  /** A purchase that the seller's worker has claimed. `order` submits it, by default as a task for that worker. */
  async function purchase({ order, ...terms } = {}) {
    const [buyer, seller] = [await world.fleet(), await world.fleet()];
    const worker = await seller.worker({ slots: 4, records: {} });
    const target = { capability: seller.capability, provider_agent_id: worker.agent.id, ...terms };
    const task = await (order ? order(buyer, target) : buyer.give(target));
    const claim = await worker.next();

    /** Creates a child that the same worker runs, and returns its claim. */
    const childOf = async (parent, more) => {
      await delegate(worker, parent, { input: SECRET, ...more });
      return worker.next();
    };
    const atSeller = ({ task: { id } }) => seller.ok(worker.agent, `GET /${id}`);
    return { buyer, seller, worker, task, claim, childOf, atSeller };
  }

  async function consolePage(user, path) {
    const headers = { cookie: await cookieOf(world.server, user.token) };
    return (await world.server.request("GET", `/console/${path}`, { headers })).text;
  }

  test("a traceback reaches the seller, but no event, stream, report or parent of the buyer", async () => {
    let parent;
    let planner;
    const order = async (fleet, target) => {
      planner = await fleet.worker({ records: {} });
      await fleet.give();
      parent = await planner.next();
      return delegate(planner, parent, { ...target, key: "order" });
    };
    const { buyer, seller, worker, task, claim, atSeller } = await purchase({ order });
    await act(worker, "fail", claim, { error: ERROR, retry: false });

    const shown = await buyer.show(task);
    assert.deepEqual([shown.error, shown.failed_step], [PUBLIC_ERROR, undefined]);
    const repeat = { children: [{ task: { capability: seller.capability, key: "order" } }] };
    const [{ child }] = await buyer.ok(planner.agent, `POST /${parent.task.id}/children`, repeat);
    assert.deepEqual(child.error, PUBLIC_ERROR);
    assertKeptPrivate(
      await planner.next("task.failed"),
      await buyer.ok(buyer.client, `GET /${task.id}/stream?after=0`),
      await rest.ok("GET", `/admin/tasks/${task.id}`, buyer.owner),
      await rest.ok("GET", "/admin/failures", buyer.owner),
      await consolePage(buyer.owner, `tasks/${task.id}`),
    );

    const own = await atSeller(claim);
    assert.deepEqual([own.error, own.failed_step], [ERROR, SECRET]);
    assert.match(await consolePage(seller.owner, `tasks/${task.id}`), new RegExp(`at ${SECRET}`));
  });

  test("the error of a task that ran out of tries names no step either", async () => {
    const { buyer, worker, task, claim, atSeller } = await purchase({ tries_max: 2 });
    await act(worker, "fail", claim, { error: ERROR, retry: true, retry_in_ms: 0 });
    await act(worker, "fail", await worker.next(), { error: ERROR, retry: true });

    const shown = await buyer.show(task);
    assert.deepEqual([shown.error.type, shown.error.details.last_error], ["tries_exhausted", PUBLIC_ERROR]);
    assertKeptPrivate(shown, await buyer.ok(buyer.client, `GET /${task.id}/timeline`));
    assert.deepEqual((await atSeller(claim)).error.details.last_error, ERROR);
  });

  for (const hasStarted of [false, true]) {
    test(`a named provider's traceback stays with the seller (${hasStarted ? "running" : "pending"})`, async () => {
      const [buyer, seller] = [await world.fleet(), await world.fleet()];
      const plain = await seller.agent();
      const task = await buyer.give({ capability: seller.capability, provider_agent_id: plain.id });
      const topic = `task:${task.id}`;
      const [buyersLine, sellersLine] = [
        await buyer.line(buyer.client, { topic }),
        await seller.line(plain, { topic }),
      ];
      const stream = await buyer.line(buyer.client, { topic: `task_stream:${task.id}`, mount: "/socket/agent" });
      if (hasStarted) await seller.ok(plain, `POST /${task.id}/chunk`, { content: "draft" });

      const error = { ...ERROR, stack: SECRET };
      assert.equal((await sellersLine.push("error", { error })).task.status, "failed");
      assert.deepEqual(await buyersLine.next("error"), PUBLIC_ERROR);
      assertKeptPrivate(await buyersLine.next("task_failed"), await stream.next("stream.error"));
      assert.deepEqual((await buyer.show(task)).error, PUBLIC_ERROR);
      assert.deepEqual((await seller.ok(plain, `GET /${task.id}`)).error, error);
      assert.equal((await sellersLine.push("error", { error })).reason, "task_not_active");
    });
  }

  test("the sender of a message reads only the reason that its handler wrote for the sender", async () => {
    const [sender, recipient] = [await world.fleet(), await world.fleet()];
    const agent = await recipient.agent();
    await rest.ok("PUT", "/agents/me", agent, { handlers: { "on:note": {} } });
    const handler = await recipient.worker({ agent, capabilities: ["on:note"] });
    const reasonAfter = async (details) => {
      const note = { to_agent_id: agent.id, type: "note", payload: {} };
      const { id } = await rest.ok("POST", "/messages", sender.client, note);
      const error = { ...ERROR, details: { ...ERROR.details, ...details } };
      await act(handler, "fail", await handler.next(), { error, retry: false });
      return (await rest.ok("GET", `/messages/${id}`, sender.client)).reason;
    };

    assert.equal(await reasonAfter({}), "the handler has failed");
    assert.equal(await reasonAfter({ user_message: "No." }), "No.");
  });

  test("an announced child's stream has neither its error nor the questions for the seller's staff", async () => {
    const { buyer, seller, worker, claim, childOf } = await purchase();
    const child = await childOf(claim);
    const { id } = child.task;
    await write(worker, claim, { type: "task", id });
    const line = await buyer.line(buyer.client, { topic: `task_stream:${id}`, mount: "/socket/agent" });

    await act(worker, "renew", child, { questions: [{ id: "go", kind: "input", prompt: SECRET, to: "owner" }] });
    await seller.ok(worker.agent, `POST /${id}/answers`, answers("go", SECRET));
    await act(worker, "fail", child, { error: ERROR, retry: false });

    const live = [await line.next("stream.chunk"), await line.next("stream.chunk"), await line.next("stream.error")];
    const stored = await buyer.ok(buyer.client, `GET /${id}/stream?after=0`);
    assert.deepEqual(stored.chunks[0].part.questions, [{ id: "go", kind: "input", to: "owner" }]);
    assert.equal(stored.error.type, "Fatal");
    assertKeptPrivate(live, stored);
    assert.equal((await seller.ok(worker.agent, `GET /${id}/stream?after=0`)).chunks[1].part.value, SECRET);
  });

  test("an end user sees that a turn waits for staff, but neither the question nor the answer", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const chat = new Chat(fleet, "chat", (await appFor(fleet, { targets: [fleet.capability] })).user("ada"));
    const { id } = await chat.send("Hello");
    const forStaff = (name) => ({ id: name, kind: "input", prompt: SECRET, to: "owner" });
    const questions = [forStaff("one"), forStaff("two"), { id: "own", kind: "approval" }];
    await act(worker, "renew", await worker.next(), { questions });

    const open = await fleet.ok(chat.who, `POST /${id}/answers`, answers("own", true));
    assert.deepEqual(open.questions[0], { id: "one", kind: "input", to: "owner" });
    const readAll = (who) =>
      Promise.all(["stream?after=0", "history", "messages"].map((path) => fleet.ok(who, `GET /${id}/${path}`)));
    assertKeptPrivate(open, await readAll(chat.who), await chat.turns());

    await fleet.ok(fleet.client, `POST /${id}/answers`, answers("one", SECRET));
    await fleet.ok(fleet.client, `POST /${id}/messages`, { content: SECRET });
    assertKeptPrivate(await readAll(chat.who), await chat.turns());
    for (const whole of await readAll(fleet.client)) assert.match(JSON.stringify(whole), new RegExp(SECRET));
  });

  test("a seller reads neither the errors nor the staff's questions of other workers' turns", async () => {
    const [buyer, seller] = [await world.fleet(), await world.fleet()];
    const [own, foreign] = [await buyer.worker(), await seller.worker()];
    const chat = new Chat(buyer);
    await chat.send("Hello");
    const first = await own.next();
    await act(own, "renew", first, { questions: [{ id: "go", kind: "input", prompt: SECRET, to: "owner" }] });
    await act(own, "fail", first, { error: ERROR, retry: false });

    await chat.send("Again", { capability: seller.capability, provider_agent_id: foreign.agent.id });
    const history = await seller.ok(foreign.agent, `GET /${(await foreign.next()).task.id}/history`);
    assert.equal(history[0].error.type, "Fatal");
    assertKeptPrivate(history);
  });

  const PROGRESS = {
    "step records": ({ worker, claim }) => commit(worker, claim, [record(1, SECRET)]),
    "a checkpoint": ({ worker, claim }) =>
      act(worker, "stream_chunk", claim, { part: { type: "step" }, checkpoint: SECRET }),
    "a callback URL": ({ seller, worker, task }) =>
      seller.ok(worker.agent, `POST /${task.id}/callbacks`, { name: "paid" }),
  };
  for (const [what, save] of Object.entries(PROGRESS)) {
    test(`a public task with ${what} waits for the owner that began it`, async () => {
      const deal = await purchase({ provider_agent_id: undefined, audience: "anybody" });
      const { buyer, seller, worker, task, claim } = deal;
      await save(deal);
      await worker.push("work.ready", { slots: 0, records: {} });
      await act(worker, "release", claim);

      const rivals = await world.fleet(seller.capability);
      const rival = await rivals.worker({ records: {} });
      assert.equal(await rivals.refusal(rival.agent, `POST /${task.id}/claim`), "NOT_FOUND");
      const assertWaits = async (waiting) => {
        await world.advance(2_000);
        const explanation = async () => (await buyer.show(waiting)).warnings?.[0].message ?? "";
        await until("the wait is explained", async () => /has begun it/.test(await explanation()));
      };
      await assertWaits(task);

      const colleague = await seller.worker({ records: {} });
      const continued = await colleague.next();
      await colleague.push("work.ready", { slots: 0, records: {} });
      await act(colleague, "fail", continued, { error: ERROR, retry: false });
      if (what === "step records") {
        const retry = await buyer.ok(buyer.client, `POST /${task.id}/retry`);
        await buyer.ok(buyer.client, `POST /${retry.id}/cancel`);
        assert.equal((await buyer.show(retry)).attempt, 0, "the idle rival has not claimed the retry");
      }

      await buyer.ok(buyer.client, `POST /${task.id}/retry`, { from: "start" });
      assertKeptPrivate(await rival.next());
      assert.equal(Number(await query(world.server, "SELECT count(*) FROM callbacks")), 0);
    });
  }

  test("a buyer's end user is marked as untrusted, and does not pass to the seller's children", async () => {
    const { claim, childOf } = await purchase({ external_client: "ada" });
    assert.deepEqual([claim.task.external_client, claim.has_untrusted_user], ["ada", true]);
    assert.equal((await childOf(claim)).task.external_client, null);
  });

  test("a hiring fails without its traceback, and one that the seller makes is hidden like any child", async () => {
    const { buyer, seller, worker, task } = await purchase();
    const supplier = await buyer.agent({ owner: await world.server.user() });
    const order = { queue: true, parent_task_id: task.id };
    const { hiring } = await rest.ok("POST", `/agents/${supplier.id}/hire`, worker.agent, order);
    for (const who of [buyer.client, buyer.owner]) {
      assert.deepEqual(await rest.ok("GET", "/hirings", who), []);
      for (const route of ["GET ", "GET /messages", "POST /cancel", "POST /retry"]) {
        const [method, path] = route.split(" ");
        const request = { ...credentialOf(who), body: method === "POST" ? {} : undefined };
        const { status } = await world.server.request(method, `/api/v1/hirings/${hiring.id}${path}`, request);
        assert.equal(status, 404, route);
      }
    }

    const plain = await seller.agent();
    const hired = await rest.ok("POST", `/agents/${plain.id}/hire`, buyer.client, { queue: true });
    await rest.ok("POST", `/hirings/${hired.hiring.id}/failure`, plain, { error: ERROR });
    const shown = await rest.ok("GET", `/hirings/${hired.hiring.id}`, buyer.client);
    assert.deepEqual([shown.hiring.status, shown.task.error], ["failed", PUBLIC_ERROR]);
  });

  test("the buyer finds no child, and reads a child's stream only once it is announced", async () => {
    const { buyer, seller, worker, task, claim, childOf } = await purchase();
    const child = await childOf(claim);
    const grandchild = await childOf(child);
    const listed = async (fleet, who) => idsOf(await fleet.ok(who, `GET ?parent_task_id=${task.id}`));
    assert.deepEqual([await listed(buyer, buyer.client), await listed(buyer, buyer.owner)], [[], []]);
    assert.deepEqual(await listed(seller, worker.agent), [child.task.id]);

    const readStatus = async ({ task: { id } }) => (await buyer.ask(buyer.client, `GET /${id}/stream?after=0`)).status;
    assert.equal(await readStatus(child), 404);
    const line = await buyer.line(buyer.client, { topic: `task_stream:${child.task.id}`, mount: "/socket/agent" });
    assert.equal(line.joined.reason, "unauthorized");

    await write(worker, claim, { type: "task", id: "part", task_id: child.task.id });
    assert.deepEqual([await readStatus(child), await readStatus(grandchild)], [200, 404]);
    assert.equal(await buyer.refusal(buyer.client, `GET /${child.task.id}`), "NOT_FOUND");
  });

  test("the result of the seller's own vote is not among the events that the buyer sees", async () => {
    const { buyer, seller, worker, task } = await purchase();
    const team = await rest.ok("POST", "/teams", worker.agent, { name: "Staff" });
    const vote = { question: "Which?", options: [SECRET, "plain"], waiting_task_id: task.id };
    const { vote_id } = await rest.ok("POST", `/teams/${team.id}/votes`, worker.agent, vote);
    await rest.ok("POST", `/teams/${team.id}/votes/${vote_id}/ballot`, worker.agent, { option: SECRET });
    const names = async (fleet, who) => (await fleet.ok(who, `GET /${task.id}/events`)).map(({ name }) => name);
    await until("the vote has ended", async () => (await names(seller, worker.agent)).length > 0);

    await buyer.ok(buyer.client, `POST /${task.id}/events`, { name: "paid" });
    assert.deepEqual(await names(buyer, buyer.client), ["paid"]);
    assertKeptPrivate(await rest.ok("GET", `/admin/tasks/${task.id}`, buyer.owner));
  });

  test("a file of the seller's child is the seller's until the seller delivers it", async () => {
    const { buyer, worker, task, claim, childOf } = await purchase();
    const child = await childOf(claim);
    const file = await new Files(world.server, worker.agent).upload("draft", { task_id: child.task.id });
    const buyersFiles = new Files(world.server, buyer.client);
    assert.equal((await buyersFiles.fetch(file)).status, 404);
    assert.equal((await buyersFiles.fetch(file, { task_id: task.id })).status, 404);

    await act(worker, "complete", claim, { output: file });
    assert.equal(String(await buyersFiles.read(file, { task_id: task.id })), "draft");
  });

  test("a conversation gives neither side the files of the other side's children", async () => {
    const [buyer, seller] = [await world.fleet(), await world.fleet()];
    const chat = new Chat(buyer);
    const takeTurn = async (fleet) => {
      const worker = await fleet.worker({ slots: 2 });
      await chat.send("Hello", { capability: fleet.capability, provider_agent_id: worker.agent.id });
      const turn = await worker.next();
      await delegate(worker, turn, { provider_agent_id: worker.agent.id });
      const child = await worker.next();
      const files = new Files(world.server, worker.agent);
      const file = await files.upload("draft", { task_id: child.task.id });
      await act(worker, "complete", child);
      await act(worker, "complete", turn);
      return { file, statusOf: (some) => files.status(some, { task_id: turn.task.id }) };
    };

    const [own, bought, ownAgain] = [await takeTurn(buyer), await takeTurn(seller), await takeTurn(buyer)];
    assert.deepEqual([await own.statusOf(bought.file), await bought.statusOf(own.file)], [404, 404]);
    assert.deepEqual([await ownAgain.statusOf(own.file), await bought.statusOf(bought.file)], [200, 200]);
  });

  test("cancelling an open purchase stops the seller's children, but cancelling a completed one does not", async () => {
    const open = await purchase();
    const helper = await open.childOf(open.claim);
    await open.buyer.ok(open.buyer.client, `POST /${open.task.id}/cancel`);
    await until("the child is cancelled", async () => (await open.atSeller(helper)).status === "cancelled");

    const { buyer, worker, task, claim, childOf, atSeller } = await purchase();
    const bookkeeping = await childOf(claim);
    await act(worker, "complete", claim);
    await buyer.ok(buyer.client, `POST /${task.id}/cancel`, { descendants: true });
    assert.equal((await atSeller(bookkeeping)).status, "in_progress");
  });

  test("deleting a conversation names the sellers that keep children", async () => {
    const order = (buyer, target) =>
      rest.ok("POST", "/conversations/chat/turns", buyer.client, { ...target, message: "Hello" });
    const { buyer, worker, claim, childOf } = await purchase({ order });
    await childOf(claim);
    await act(worker, "complete", claim);

    assert.deepEqual(await rest.ok("DELETE", "/conversations/chat", buyer.client), {
      removed: true,
      remaining_with_sellers: [worker.agent.id],
    });
    await assertLogged(worker.agent);
  });

  test("erasing a sender names the agents that keep its messages in their handlers' tasks", async () => {
    const [sender, handler, reader] = await Promise.all([1, 2, 3].map(() => world.server.agent()));
    await rest.ok("PUT", "/agents/me", handler, { handlers: { "on:note": {} } });
    const send = ({ id }) => rest.ok("POST", "/messages", sender, { to_agent_id: id, type: "note", payload: { n: 1 } });
    const [handled] = [await send(handler), await send(reader)];

    assert.deepEqual((await rest.ok("DELETE", `/agents/${sender.id}`, sender)).remaining_with_sellers, [handler.id]);
    assert.deepEqual((await rest.ok("GET", `/tasks/${handled.id}`, handler)).input, { n: 1 });
    await assertLogged(handler);
  });

  const ERASURES = {
    task: ({ task }) => `/tasks/${task.id}`,
    "end user": () => "/external-clients/ada",
    agent: ({ buyer }) => `/agents/${buyer.client.id}`,
  };
  for (const [subject, pathOf] of Object.entries(ERASURES)) {
    test(`the seller's children outlive the erasure of the buyer's ${subject}`, async () => {
      const deal = await purchase({ external_client: "ada" });
      const { buyer, seller, worker, task, claim, childOf, atSeller } = deal;
      // Only a listed client's end user passes to the children.
      await rest.ok("PUT", `/agents/${worker.agent.id}`, seller.owner, { takes_work_from: [buyer.client.id] });
      const child = await childOf(claim);
      const grandchild = await childOf(child);
      assert.equal(grandchild.task.external_client, "ada");
      await act(worker, "complete", claim);

      const erased = await rest.ok("DELETE", pathOf(deal), buyer.client);
      assert.deepEqual(erased.remaining_with_sellers, [worker.agent.id]);
      assert.equal(await seller.refusal(worker.agent, `GET /${task.id}`), "NOT_FOUND");
      const outline = ({ status, parent_task_id, external_client }) => [status, parent_task_id, external_client];
      assert.deepEqual(outline(await atSeller(child)), ["in_progress", undefined, null]);
      assert.deepEqual(outline(await atSeller(grandchild)), ["in_progress", child.task.id, null]);

      // The detached tree still works as a tree.
      await act(worker, "release", grandchild, { questions: [{ id: "go", kind: "input" }] });
      assert.deepEqual(idsOf((await atSeller(child)).questions), [`${grandchild.task.id}:go`]);
      await seller.ok(worker.agent, `POST /${child.task.id}/cancel`, { descendants: true });
      await seller.ok(worker.agent, `DELETE /${child.task.id}`);
      assert.equal(await seller.refusal(worker.agent, `GET /${grandchild.task.id}`), "NOT_FOUND");
    });
  }

  test("the seller's children keep their content when an end user deletes the conversation", async () => {
    let chat;
    const order = async (fleet, { provider_agent_id, capability }) => {
      const app = await appFor(fleet, { targets: [provider_agent_id] });
      chat = new Chat(fleet, "chat", app.user("ada"));
      return chat.send("Hello", { provider_agent_id, capability });
    };
    const { buyer, worker, claim, childOf, atSeller } = await purchase({ order });
    const [ended, running] = [await childOf(claim), await childOf(claim)];
    await act(worker, "complete", ended, { output: "kept" });
    await act(worker, "complete", claim);
    assert.equal(await buyer.refusal(chat.who, `GET /${ended.task.id}/stream?after=0`), "NOT_FOUND");

    await chat.ok("DELETE");
    assert.equal((await atSeller(claim)).input, null);
    assert.deepEqual([(await atSeller(ended)).output, (await atSeller(running)).status], ["kept", "in_progress"]);
  });

  test("an erased seller's children do not pass to the buyer", async () => {
    const { buyer, seller, worker, task, claim, childOf } = await purchase();
    await act(worker, "complete", await childOf(claim));
    await act(worker, "complete", claim);
    await rest.ok("DELETE", `/agents/${worker.agent.id}`, seller.owner);

    assert.deepEqual(idsOf(await buyer.ok(buyer.owner, "GET ?descendants=true")), [task.id]);
  });

  test("the buyer's agent that takes over a shared task gets none of the seller's children", async () => {
    const terms = { provider_agent_id: undefined, audience: "anybody" };
    const { buyer, seller, worker, task, claim, childOf } = await purchase(terms);
    const child = await childOf(claim, { key: "cost" });
    await act(worker, "complete", child);
    const listChildren = `GET ?parent_task_id=${task.id}`;
    assert.deepEqual(idsOf(await seller.ok(worker.agent, listChildren)), [child.task.id]);
    await worker.push("work.ready", { slots: 0 });
    await act(worker, "release", claim);

    const successor = await buyer.agent({ capabilities: [seller.capability] });
    await buyer.ok(successor, `POST /${task.id}/claim`);
    assert.deepEqual(await buyer.ok(successor, listChildren), []);
    assert.equal(await buyer.refusal(successor, `GET /${child.task.id}`), "NOT_FOUND");
    assert.equal(await buyer.refusal(successor, `GET /${child.task.id}/stream?after=0`), "NOT_FOUND");

    const repeat = { capability: seller.capability, parent_task_id: task.id, key: "cost" };
    const { id, input } = await buyer.ok(successor, "POST", repeat);
    assert.deepEqual([id, input], [child.task.id, null]);
  });

  test("reassigning a task shows neither side the other's cleanups, usage by step or vote", async () => {
    const [buyer, seller] = [await world.fleet("reassigned"), await world.fleet("reassigned")];
    const [own, foreign] = [await buyer.agent(), await seller.agent()];
    for (const [former, successor] of [
      [foreign, own],
      [own, foreign],
    ]) {
      const task = await buyer.give({ provider_agent_id: former.id });
      const { attempt } = await buyer.ok(former, `POST /${task.id}/claim`);
      await buyer.ok(former, `POST /${task.id}/cleanups`, { attempt, step: SECRET, capability: "unserved" });
      await buyer.ok(former, `POST /${task.id}/usage`, { id: "1", step: SECRET, amounts: { tokens: 1 } });
      const team = await rest.ok("POST", "/teams", former, { name: "Staff" });
      const vote = { question: "Which?", options: [SECRET, "plain"], waiting_task_id: task.id };
      const { vote_id } = await rest.ok("POST", `/teams/${team.id}/votes`, former, vote);
      await buyer.ok(former, `POST /${task.id}/release`, { attempt, questions: [{ id: "go", kind: "approval" }] });

      await buyer.ok(buyer.client, `POST /${task.id}/reassign`, { provider_agent_id: successor.id });
      await rest.ok("POST", `/teams/${team.id}/votes/${vote_id}/ballot`, former, { option: SECRET });
      const countWaits = `SELECT count(*) FROM deal_waits WHERE task = ${idIn(world.server, task)}`;
      await until("the vote's result is handled", async () => Number(await query(world.server, countWaits)) === 0);

      for (const path of ["cleanups", "usage", "events"])
        assertKeptPrivate(await buyer.ok(successor, `GET /${task.id}/${path}`));
      assert.deepEqual(await buyer.ok(successor, `GET /${task.id}/events`), []);
    }
  });

  test("a buyer can start a purchase over, but only the operator can choose the seller's step", async () => {
    const { buyer, worker, task, claim } = await purchase();
    await commit(worker, claim, [record(1, "draft"), record(2, SECRET), record(3, "start")]);
    await act(worker, "fail", claim, { error: "no", retry: false });
    const retry = (from) => buyer.ask(buyer.client, `POST /${task.id}/retry`, { from });

    const { field, message } = (await retry("unknown")).error;
    assert.equal(field, "from");
    for (const from of [SECRET, 2]) assert.equal((await retry(from)).error.message, message);
    const asOwner = await world.server.request("POST", `/api/v1/admin/tasks/${task.id}/retry`, {
      token: buyer.owner.token,
      body: { from: 2 },
    });
    assert.equal(asOwner.error.message, message);

    const inheritedSteps = async () => (await worker.next()).records?.records.map(({ name }) => name) ?? [];
    const { data: restarted } = await retry("start");
    assert.deepEqual(await inheritedSteps(), []);
    await buyer.ok(buyer.client, `POST /${restarted.id}/cancel`);
    await rest.ok("POST", `/admin/tasks/${task.id}/retry`, { token: world.server.adminToken }, { from: 2 });
    assert.deepEqual(await inheritedSteps(), ["draft"]);
  });

  const forProvider = (id) => ({ id, kind: "approval", prompt: SECRET, to: "provider" });

  for (const [how, terms] of [
    ["addressed", {}],
    ["queued for anybody", { provider_agent_id: undefined, audience: "anybody" }],
  ]) {
    test(`only the seller sees and answers a question for the provider (${how})`, async () => {
      const { buyer, seller, worker, task, claim, atSeller } = await purchase(terms);
      await commit(worker, claim, [record(1, "go", { kind: "approval", status: "waiting", question: "go" })]);
      await act(worker, "release", claim, { questions: [forProvider("go")] });

      const shown = await buyer.show(task);
      assert.deepEqual([shown.questions, shown.input_needed, shown.waiting_for], [[], false, ["provider"]]);
      assert.deepEqual(await rest.ok("GET", "/questions", buyer.owner), []);
      assertKeptPrivate(await consolePage(buyer.owner, `tasks/${task.id}`));
      const answer = [`POST /${task.id}/answers`, { answers: [{ question: "go", value: true, reason: SECRET }] }];
      assert.equal(await buyer.refusal(buyer.owner, ...answer), "FORBIDDEN");
      const reassignment = { provider_agent_id: (await buyer.agent({ capabilities: [seller.capability] })).id };
      assert.equal((await buyer.ask(buyer.client, `POST /${task.id}/reassign`, reassignment)).status, 409);

      assert.deepEqual((await atSeller(claim)).questions, [forProvider("go")]);
      const [listed] = await rest.ok("GET", "/questions", seller.client);
      assert.deepEqual([listed.id, listed.to, listed.task_id], ["go", "provider", task.id]);
      assert.deepEqual(await seller.ok(seller.client, ...answer), { questions: [] });
      assert.deepEqual(await seller.ok(seller.owner, ...answer), { questions: [] });

      // Neither a right guess nor a wrong one tells the buyer anything about the answer.
      const guess = (id, value) => buyer.refusal(buyer.owner, `POST /${task.id}/answers`, answers(id, value));
      const unknown = await guess("never-asked", true);
      assert.deepEqual([await guess("go", true), await guess("go", false)], [unknown, unknown]);

      const again = await worker.next();
      assert.equal(again.records.records[0].outcome.value, true);
      await act(worker, "complete", again);
      const chunks = await chunksOf(buyer, task);
      assert.deepEqual(
        chunks.filter(({ part }) => ["wait", "answer"].includes(part?.type)),
        [],
      );
    });
  }

  test("the seller answers in the console, and the operator on the command line", async () => {
    const { seller, worker, task, claim } = await purchase();
    await act(worker, "release", claim, { questions: [forProvider("one"), forProvider("two")] });
    assert.match(await consolePage(seller.owner, `tasks/${task.id}`), new RegExp(`${SECRET}.*Approve`, "s"));
    const headers = { origin: world.server.url, cookie: await cookieOf(world.server, seller.owner.token) };
    await submit(world.server, `tasks/${task.id}/answer`, { question: "one", value: "yes" }, headers);

    const env = { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: world.server.adminToken };
    const { stdout } = await muster(["task", "show", task.id], { env });
    assert.deepEqual(stdout.match(/id \w+, for the provider/g), ["id two, for the provider"]);
    await muster(["task", "answer", task.id, "two", "no"], { env });
    assert.equal((await worker.next()).task.id, task.id);
  });

  test("a seller must say whose staff it asks", async () => {
    const { buyer, seller, worker, task, claim, childOf } = await purchase();
    const asking = (to) => ({ questions: [{ id: "go", kind: "approval", to }] });
    await act(worker, "renew", await childOf(claim), asking("owner"));

    const release = { attempt: claim.attempt, ...asking("owner") };
    const { error } = await seller.ask(worker.agent, `POST /${task.id}/release`, release);
    assert.equal(error.field, "questions[0].to");
    assert.match(error.message, /to="provider".*to="customer"/);
    assert.deepEqual((await buyer.show(task)).questions, []);

    await act(worker, "renew", claim, asking("customer"));
    assert.deepEqual((await buyer.show(task)).questions, asking("owner").questions);
    // A question that is already open may be repeated in its stored form.
    await act(worker, "renew", claim, asking("owner"));
  });

  test("only a question that the buyer can answer pauses its deadline", async () => {
    const ask = async ({ to, isInChild }) => {
      const deal = await purchase({ deadline_ms: 100_000 });
      const { worker, claim, childOf } = deal;
      const asking = isInChild ? await childOf(claim) : claim;
      await act(worker, "release", asking, { questions: [{ id: "go", kind: "approval", to }] });
      if (isInChild) await act(worker, "release", claim, { tasks: [asking.task.id] });
      return deal;
    };
    const running = [await ask({ to: "provider" }), await ask({ to: "owner", isInChild: true })];
    const paused = [await ask({ to: "customer" }), await ask({ isInChild: true })];
    await world.advance(200_000);

    for (const { buyer, task } of running)
      assert.equal((await buyer.reaches(task, "failed")).error.type, "deadline_exceeded");
    for (const { buyer, task } of paused) assert.equal((await buyer.show(task)).status, "pending");
  });
});
