// Conversations on one node: turns, history, branches, stopping, steering, events and deletion.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { scratch } from "../harness/cli.mjs";
import {
  act,
  answers,
  approval,
  call,
  Chat,
  DAY_MS,
  delegate,
  idsOf,
  shout,
  STEP,
  textOf,
  typesOf,
  write,
} from "../harness/conversations.mjs";
import { range } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { python } from "../harness/python.mjs";
import { onQueues } from "../harness/queues.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";

async function chatting(world, options) {
  const fleet = await world.fleet();
  return { fleet, chat: new Chat(fleet), worker: await fleet.worker({ slots: 5, ...options }) };
}
const list = ({ node, client }, query = "") =>
  node.request("GET", `/api/v1/conversations${query}`, { key: client.key });

describe("conversations", () => {
  const world = onQueues();

  test("the manual's REST worker answers three turns, each as one text part", async (t) => {
    const [fleet, home] = [await world.fleet(), await scratch()];
    t.after(() => home.remove());
    const { code } = (await codeBlocks("docs/protocol/rest.md", "Walkthrough")).find(
      ({ language }) => language === "python",
    );
    await writeFile(home.file("work.py"), code.replace("http://localhost:4000", world.server.url));
    const [chat, { key }] = [new Chat(fleet), await fleet.agent()];
    for (const [n, message] of ["one a", "two b", "three c"].entries()) {
      await chat.send(message, n > 0 && { capability: undefined });
      assert.equal((await python(home.file("work.py"), [], { env: { ...process.env, PROVIDER_KEY: key } })).code, 0);
    }
    assert.deepEqual(
      (await chat.turns()).map(({ parts }) => parts),
      ["ONE A ", "TWO B ", "THREE C "].map((text) => [{ type: "text", text, seq: 1 }]),
    );
  });

  test("a queued turn waits, with its deadline standing still, and then sees the outcome of the one before", async () => {
    const { fleet, chat, worker } = await chatting(world);
    await chat.send("first");
    const claim = await worker.next();
    const second = await chat.send("second", { deadline_ms: 60_000 });
    assertRefused(await chat.trySend("third", { if_busy: "reject" }), 409, "CONVERSATION_BUSY");
    await world.advance(120_000);
    assert.deepEqual(await fleet.ok(worker.agent, "POST /claim"), []);
    assert.deepEqual(worker.all("task.assigned"), []);
    await act(worker, "complete", claim, { output: { total: 3 } });
    assert.equal((await worker.next()).task.id, second.id);
    const { turns } = await worker.push("task.history", { task_id: second.id });
    assert.deepEqual(
      turns.map(({ parts }) => parts.map(({ name, data }) => [name, data])),
      [[["output", { total: 3 }]], []],
    );
  });

  test("an interruption supersedes and refunds the open turns, and keeps what they said", async () => {
    const { fleet, chat, worker } = await chatting(world);
    await credit(world.server, fleet.client, "10");
    await chat.send("first", { price: "1" });
    await write(worker, await worker.next(), "half");
    await chat.send("second", { price: "2" });
    const third = await chat.send("third", { price: "3", if_busy: "interrupt" });
    assert.equal((await worker.next()).task.id, third.id);
    await worker.next("task.revoked");
    const shown = (await chat.turns()).map((turn) => [textOf(turn.message), textOf(turn), turn.error?.type]);
    assert.deepEqual(shown, [
      ["first", "half", "superseded"],
      ["second", "", "superseded"],
      ["third", "", undefined],
    ]);
    assert.deepEqual((await money(world.server, fleet.client)).map(Number), [7, 3]);
    await assertSound(world.server);
  });

  test("a new message supersedes a turn that waits for the person, unless it says reject", async () => {
    const { fleet, chat, worker } = await chatting(world);
    let turn = await chat.send("first");
    for (const if_busy of ["queue", "interrupt"]) {
      await act(worker, "release", await worker.next(), { questions: [approval("q")] });
      assert.equal((await chat.trySend("no", { if_busy: "reject" })).status, 409);
      const next = await chat.send("never mind", { if_busy });
      assert.equal((await fleet.show(turn)).error.type, "superseded");
      assert.equal(
        await fleet.refusal(fleet.client, `POST /${turn.id}/answers`, answers("q", true)),
        "TASK_NOT_ACTIVE",
      );
      turn = next;
    }
  });

  test("a named provider without a pool hears of each turn when its time has come", async () => {
    const fleet = await world.fleet();
    const [client, provider] = [await fleet.line(fleet.client), await fleet.line(await fleet.agent())];
    const first = await client.push("conversation.send", {
      conversation: "c",
      message: "a",
      provider_agent_id: provider.agent.id,
    });
    const second = await client.push("conversation.send", { conversation: "c", message: "b" });
    await provider.next("task.created");
    assert.equal((await fleet.ask(provider.agent, `POST /${second.id}/chunk`, { content: "early" })).status, 409);
    assert.deepEqual(
      [provider.all("task.created"), idsOf(await fleet.ok(provider.agent, "GET ?status=pending"))],
      [[], [first.id]],
    );
    await fleet.ok(provider.agent, `PUT /${first.id}/complete`);
    assert.equal((await provider.next("task.created")).task.id, second.id);
    assert.deepEqual(await client.push("conversation.stop", { conversation: "c" }), { cancelled: [second.id] });
  });

  test("an agent manages its conversations on its socket", async () => {
    const { fleet, chat } = await chatting(world);
    await chat.send("a");
    const client = await fleet.line(fleet.client);
    const push = (event, more) => client.push(`conversation.${event}`, { conversation: chat.name, ...more });
    await push("update", { title: "New" });
    const { conversations } = await client.push("conversation.list", {});
    assert.deepEqual([(await push("get")).title, conversations], ["New", [await chat.ok("GET")]]);
    await push("delete");
    assert.equal((await push("get")).reason, "not_found");
  });

  test("after regenerating and editing every branch is readable, and a worker sees only its own path", async () => {
    const { fleet, chat, worker } = await chatting(world, { does: shout });
    const [root, old] = [await chat.exchange("a"), await chat.exchange("b")];
    const leaf = await chat.exchange("c");
    const again = await chat.exchange("b", { previous_task_id: root.id });
    const edited = await chat.exchange("x", { previous_task_id: root.id });
    assert.deepEqual(
      (await chat.turns()).map(({ siblings }) => siblings),
      [[root.id], idsOf([old, again, edited])],
    );
    const anew = await chat.exchange("z", { previous_task_id: null });
    for (const [{ id }, path] of [
      [leaf, "ABC"],
      [again, "AB"],
      [edited, "AX"],
      [anew, "Z"],
    ]) {
      assert.equal((await chat.turns({ task_id: id })).map(textOf).join(""), path);
      assert.equal((await fleet.ok(worker.agent, `GET /${id}/history`)).map(textOf).join(""), path);
    }
    assert.ok(
      (await worker.push("task.history", { task_id: edited.id, cursor: leaf.id })).reason,
      "a cursor leads to no other branch",
    );
    await chat.ok("PATCH", { head_task_id: leaf.id });
    assert.equal((await chat.send("d")).previous_task_id, leaf.id);
  });

  test("a turn that is stopped during a tool call leaves no call without a result", async () => {
    const { chat, worker } = await chatting(world);
    const turns = [await chat.send("a"), await chat.send("b")];
    await write(worker, await worker.next(), call("c1"), call("c2"), { type: "tool_result", call: "c1", output: 1 });
    assert.deepEqual(await chat.ok("POST /stop"), { cancelled: idsOf(turns) });
    const results = (await chat.turns())[0].parts.filter(({ type }) => type === "tool_result");
    assert.deepEqual(
      results.map((result) => [result.call, "error" in result]),
      [
        ["c1", false],
        ["c2", true],
      ],
    );
    assert.deepEqual([await chat.ok("POST /stop"), worker.all("task.assigned")], [{ cancelled: [] }, []]);
  });

  test("steering messages that the worker does not take become one turn", async () => {
    const { fleet, chat, worker } = await chatting(world);
    const turn = await chat.send("a", { options: { model: "m" } });
    const claim = await worker.next();
    const steer = (content) => fleet.ask(fleet.client, `POST /${turn.id}/messages`, { content });
    const [taken] = [await steer("taken"), await steer("left"), await steer("too")];
    await write(worker, claim, { type: "message", id: taken.data.id, text: "taken" });
    await act(worker, "complete", claim);
    const { input, previous_task_id } = (await worker.next()).task;
    assert.deepEqual([input.text, input.options, previous_task_id], ["left\n\ntoo", { model: "m" }, turn.id]);
    assertRefused(await steer("late"), 409, "TASK_NOT_ACTIVE");
  });

  test("input_needed in a turn asks one question, and an answer may replace the options", async () => {
    const { fleet, chat, worker } = await chatting(world);
    const turn = await chat.send("a", { options: { model: "small" } });
    const claim = await worker.next();
    await act(worker, "renew", claim, { input_needed: true, message: "Which order?" });
    await act(worker, "release", claim);
    const [
      {
        questions: [question],
      },
    ] = await chat.turns();
    assert.deepEqual([question.kind, question.prompt], ["input", "Which order?"]);
    await fleet.ok(fleet.client, `POST /${turn.id}/answers`, answers(question.id, 7, { options: { model: "large" } }));
    assert.deepEqual((await worker.next()).task.input.options, { model: "large" });
  });

  test("events tell of each change, from before the first turn to the deletion", async () => {
    const { fleet, chat, worker } = await chatting(world);
    const device = await chat.events();
    const turn = await chat.send("a");
    const claim = await worker.next();
    await act(worker, "renew", claim, { questions: [approval("q")] });
    await fleet.ok(fleet.client, `POST /${turn.id}/answers`, answers("q", true));
    await act(worker, "complete", claim);
    await chat.ok("PATCH", { title: "Refund" });
    await until("the update", () => device.named("conversation.updated")[0]?.data.title === "Refund");
    assert.deepEqual(
      device.named("conversation.turn").map(({ id, data }) => `${id} ${data.status} ${data.questions.length}`),
      ["1 pending 0", "2 in_progress 0", "3 in_progress 1", "4 in_progress 0", "5 completed 0"],
    );
    await chat.ok("DELETE");
    await becomes(() => [device.names().at(-1), device.ended], ["conversation.deleted", true]);
  });

  test("lists and histories come in pages, and each external client has its own", async () => {
    const { fleet, chat } = await chatting(world, { does: shout });
    await chat.exchange("0 \u0000 <b>😀");
    await new Chat(fleet, "other@x:1").exchange("other");
    for (const n of [1, 2]) await chat.exchange(`${n}`);
    await chat.exchange("ada's", { external_client: "ada" });
    const first = await list(fleet, "?limit=1");
    const pages = [
      first,
      await list(fleet, `?cursor=${first.body.meta.pagination.cursor}`),
      await list(fleet, "?external_client=ada"),
    ];
    assert.deepEqual(
      pages.map(({ data }) => data.map(({ title }) => title)),
      [["0 \u0000 <b>😀"], ["other"], ["ada's"]],
    );
    const newest = await chat.ask("GET /turns?limit=2");
    assert.deepEqual(
      [newest.data.map(textOf), (await chat.turns({ cursor: newest.body.meta.pagination.cursor })).map(textOf)],
      [["1", "2"], ["0 \u0000 <B>😀"]],
    );
  });

  test("history outlives its chunks, whether or not it was read before", async () => {
    const { fleet, worker } = await chatting(world);
    const chats = [new Chat(fleet, "read"), new Chat(fleet, "unread")];
    for (const chat of chats) {
      await chat.send("a");
      const claim = await worker.next();
      await write(worker, claim, "x", "y", STEP, call("c"));
      await act(worker, "complete", claim);
    }
    const before = await chats[0].turns();
    assert.deepEqual(typesOf(before[0].parts), ["text", "step", "tool_call", "tool_result"]);
    await world.server.advanceClock(2 * DAY_MS, { purge: true });
    assert.deepEqual([await chats[0].turns(), (await chats[1].turns())[0].parts], [before, before[0].parts]);
  });

  test("after a deletion no route returns the content, and the name is free", async () => {
    const { fleet, chat, worker } = await chatting(world);
    const ended = await chat.send("secret", { key: "k", metadata: { note: "secret" } });
    await act(worker, "complete", await worker.next(), { output: "secret" });
    const open = await chat.send("secret");
    const claim = await worker.next();
    const child = await delegate(worker, claim, { input: "secret" });
    await write(worker, await worker.next(), "secret");
    await write(worker, claim, "secret");
    await fleet.ok(fleet.client, `POST /${open.id}/messages`, { content: "secret" });
    await act(worker, "renew", claim, {
      message: "secret",
      checkpoint: "secret",
      questions: [approval("q", { prompt: "secret" })],
    });
    await chat.turns();
    await chat.ok("DELETE");

    const ofTasks = idsOf([ended, open, child]).flatMap((id) =>
      ["", "/stream?after=0", "/history", "/messages", "/timeline"].map((route) => `/${id}${route}`),
    );
    for (const route of ["", ...ofTasks]) {
      for (const who of [fleet.client, worker.agent])
        assert.doesNotMatch((await fleet.ask(who, `GET ${route}`)).text, /secret/, route);
    }
    assert.deepEqual([(await chat.ask("GET /turns")).status, (await list(fleet)).data], [404, []]);
    assert.equal((await chat.trySend("anew", { key: "k" })).error.code, "IDEMPOTENCY_ANSWER_NOT_KEPT");
    assert.equal((await chat.send("anew", { key: "other" })).previous_task_id, null);
  });

  test("a response that was stored for a retry is not replayed after a deletion", async () => {
    const { fleet, chat, worker } = await chatting(world);
    await worker.push("work.ready", { slots: 0 });
    const { id } = await chat.send("secret");
    const requests = [
      () => fleet.ask(worker.agent, "POST /claim", { idempotency_key: "k", wait_ms: 5_000 }),
      () => fleet.ask(fleet.client, `POST /${id}/messages`, { idempotency_key: "k", content: "secret" }),
      () => fleet.ask(worker.agent, `PUT /${id}/complete`, { idempotency_key: "k", output: "secret" }),
    ];
    for (const request of [...requests, ...requests]) assert.match((await request()).text, /secret/);
    await chat.ok("DELETE");
    for (const request of requests) assert.equal((await request()).error.details.reason, "answer_not_kept");
  });

  test("a malformed turn is refused by its field, and stores nothing", async () => {
    const { fleet, chat } = await chatting(world);
    for (const [field, more] of [
      ["message.parts[0].type", { message: { parts: [call("c")] } }],
      ["capability", { capability: undefined }],
      ["previous_task_id", { previous_task_id: fleet.client.id }],
    ]) {
      assertRefused(await chat.trySend("a", more), 422, "VALIDATION_ERROR", { field });
    }
    assertRefused(await new Chat(fleet, "a%20b").trySend("a"), 422, "VALIDATION_ERROR", { field: "name" });
    assert.equal((await chat.trySend("a", { price: "1", audience: "anybody" })).error.code, "INSUFFICIENT_BALANCE");
    assert.deepEqual([(await list(fleet)).data, await fleet.ok(fleet.client, "GET")], [[], []]);
    await chat.send("a", { key: "k" });
    assert.equal((await chat.trySend("b", { key: "k" })).error.details.reason, "idempotency_mismatch");
    assert.equal((await chat.trySend("b", { context: [{ role: "user", parts: [] }] })).error.field, "context");
  });
});

describe("the limits of conversations", () => {
  const limits = {
    open_turns: 2,
    turns_per_conversation: 4,
    conversations_per_end_user: 2,
    conversations_per_agent: 3,
    turn_output_bytes: 100_000,
    history_page_bytes: 50_000,
  };
  const world = onQueues([
    `conversations.retention_ms=${DAY_MS}`,
    ...Object.entries(limits).map(([name, value]) => `limits.${name}_max=${value}`),
  ]);
  const assertLimit = ({ error, text }, name) =>
    assert.deepEqual([error?.details.reason, text.includes(name)], ["limit_reached", true], text);

  test("a turn beyond the open ones or beyond all is refused, and so is a long title or metadata", async () => {
    const { chat } = await chatting(world);
    for (const name of ["open_turns_max", "turns_per_conversation_max"]) {
      for (const message of "ab") await chat.send(message);
      assertLimit(await chat.trySend("c"), name);
      await chat.ok("POST /stop");
    }
    for (const field of ["title", "metadata"])
      assertRefused(await chat.ask("PATCH", { [field]: "x".repeat(4_097) }), 422, "VALIDATION_ERROR", { field });
  });

  test("a conversation beyond an end user's or an agent's is refused, until another is deleted", async () => {
    const fleet = await world.fleet();
    const begin = (name, external_client) => new Chat(fleet, name).trySend("a", { external_client });
    for (const name of "ab") await begin(name, "ada");
    assertLimit(await begin("c", "ada"), "conversations_per_end_user_max");
    await begin("a", "bob");
    assertLimit(await begin("b", "bob"), "conversations_per_agent_max");
    await new Chat(fleet, "a").ok("DELETE ?external_client=ada");
    assert.equal((await begin("b", "bob")).status, 201);
  });

  test("a turn's output is refused beyond its limit, and a page of history ends at its own", async () => {
    const { chat, worker } = await chatting(world);
    for (const n of range(2)) {
      await chat.send(`${n}`);
      const claim = await worker.next();
      await write(worker, claim, "x".repeat(60_000));
      assert.equal(
        (await worker.say("stream_chunk", claim, { content: "x".repeat(60_000) })).reason,
        "stream_too_large",
      );
      await act(worker, "complete", claim);
    }
    const { data, body } = await chat.ask("GET /turns");
    assert.deepEqual(
      [data, await chat.turns({ cursor: body.meta.pagination.cursor })].map((page) =>
        page.map(({ message }) => textOf(message)),
      ),
      [["1"], ["0"]],
    );
  });

  test("retention counts from the last turn", async () => {
    const { fleet, chat } = await chatting(world, { does: shout });
    await Promise.all([chat.exchange("a"), new Chat(fleet, "idle").exchange("a")]);
    await world.advance(0.6 * DAY_MS);
    await chat.exchange("b");
    await world.server.advanceClock(0.6 * DAY_MS, { purge: true });
    assert.deepEqual(
      (await list(fleet)).data.map(({ name }) => name),
      ["chat"],
    );
  });

  test("a turn that outlasts the retention period is kept for that period after it ends", async () => {
    const { fleet, chat, worker } = await chatting(world);
    await chat.send("a");
    await act(worker, "release", await worker.next(), { sleep_ms: 2 * DAY_MS });
    await world.advance(2 * DAY_MS);
    await act(worker, "complete", await worker.next());

    await world.server.advanceClock(0.6 * DAY_MS, { purge: true });
    assert.equal((await list(fleet)).data.length, 1);
    await world.server.advanceClock(0.6 * DAY_MS, { purge: true });
    assert.equal((await list(fleet)).data.length, 0);
  });
});
