// No message cancels, hides or finishes anything by accident.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, answers, approval, Chat, chunksOf, shout, STEP, textOf, write } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";

const DOCUMENT_BYTES_MAX = 100_000;
/** What a page posts for these messages of the user. Each begins with its id. */
const BODIES = {
  "ai-sdk": (texts, isEdit) => ({
    id: "chat",
    messageId: isEdit ? texts.at(-1).slice(0, 5) : undefined,
    messages: texts.map((text) => ({ id: text.slice(0, 5), role: "user", parts: [{ type: "text", text }] })),
  }),
  "ag-ui": (texts) => ({
    threadId: "chat",
    runId: crypto.randomUUID(),
    messages: texts.map((content) => ({ id: content.slice(0, 5), role: "user", content })),
  }),
};

describe("a conversation", () => {
  const world = onQueues([
    `limits.task_document_bytes_max=${DOCUMENT_BYTES_MAX}`,
    `limits.http_body_bytes_max=${2 * DOCUMENT_BYTES_MAX}`,
  ]);
  async function chatting(does) {
    const fleet = await world.fleet();
    return { fleet, chat: new Chat(fleet), worker: await fleet.worker({ slots: 5, does }) };
  }
  const outline = async (chat) =>
    (await chat.turns()).map(({ message, status }) => `${message.parts[0].text.slice(0, 5)} ${status}`);

  for (const [door, bodyOf] of Object.entries(BODIES)) {
    /** Resolves once the turn is stored. */
    function say(fleet, texts, isEdit) {
      const closing = new AbortController();
      world.open.push(() => closing.abort());
      return fetch(`${world.server.url}/${door}/${fleet.capability}`, {
        method: "POST",
        headers: { authorization: `Bearer ${fleet.client.key}` },
        body: JSON.stringify(bodyOf(texts, isEdit)),
        signal: closing.signal,
      });
    }

    test(`${door}: messages and their edits wait behind a turn that has asked the owner`, async () => {
      const { fleet, chat, worker } = await chatting();
      await say(fleet, ["pay"]);
      const claim = await worker.next();
      await act(worker, "release", claim, { questions: [approval("staff", { to: "owner" })] });
      await say(fleet, ["pay", "news?"]);
      await say(fleet, ["pay", "news? Please"], true);
      assert.deepEqual(await outline(chat), ["pay pending", "news? pending"]);
      await fleet.ok(fleet.owner, `POST /${claim.task.id}/answers`, answers("staff", true));
      await worker.next();
      await say(fleet, ["pay", "news? Please", "hello"]);
      assert.deepEqual(await outline(chat), ["pay in_progress", "news? pending", "hello pending"]);
    });

    test(`${door}: a second tab's message follows the newest turn, and stops only a turn that it has shown`, async () => {
      const { fleet, chat, worker } = await chatting();
      await say(fleet, ["one"]);
      await act(worker, "complete", await worker.next());
      await say(fleet, ["one", "two"]);
      await worker.next();
      await say(fleet, ["one", "three"]);
      assert.deepEqual(await outline(chat), ["one completed", "two in_progress", "three pending"]);
      await say(fleet, ["one", "three", "four"]);
      assert.deepEqual((await outline(chat)).slice(1, 3), ["two cancelled", "three cancelled"]);
    });

    test(`${door}: earlier messages count towards the size of a request only if they are imported`, async () => {
      const { fleet, chat } = await chatting((claim, line) => line.say("complete", claim));
      const files = ["file1", "file2", "file3", "file4"].map((id) => id.padEnd(0.9 * DOCUMENT_BYTES_MAX, "x"));
      assert.equal((await say(fleet, [...files, "hello"])).status, 413);
      for (const count of [1, 2, 3, 4]) await (await say(fleet, files.slice(0, count))).text();
      await (await say(fleet, [...files, "hello"])).text();
      assert.deepEqual((await outline(chat)).slice(-2), ["file4 completed", "hello completed"]);
      assert.equal((await say(fleet, ["hello", "x".repeat(2 * DOCUMENT_BYTES_MAX)])).status, 413);
    });
  }

  test("a message may be as large as the limit says", async () => {
    const { chat } = await chatting();
    assert.equal((await chat.trySend("x".repeat(DOCUMENT_BYTES_MAX - 200))).status, 201);
    assert.equal(
      (await chat.trySend("x".repeat(DOCUMENT_BYTES_MAX))).error.details.setting,
      "limits.task_document_bytes_max",
    );
  });

  test("steering messages that a superseded or stopped turn did not take end its history, once", async () => {
    const { fleet, chat, worker } = await chatting();
    const steer = ({ id }, content) => fleet.ok(fleet.client, `POST /${id}/messages`, { content });
    const first = await chat.send("Book a table");
    const claim = await worker.next();
    const { id } = await steer(first, "At eight");
    await write(worker, claim, { type: "message", id, text: "At eight" });
    await steer(first, "No nuts");
    const second = await chat.send("Make it nine", { if_busy: "interrupt" });
    await steer(second, "Outside");
    await chat.ok("POST /stop");
    assert.deepEqual(
      (await chat.turns()).map(({ parts }) => parts.map(({ type, text }) => `${type}: ${text}`)),
      [["message: At eight", "message: No nuts"], ["message: Outside"]],
    );
    assert.deepEqual(
      (await chat.turns()).map(({ parts }) => parts.map(({ unread }) => unread)),
      [[undefined, true], [true]],
    );
  });

  test("an attempt that completes without a chunk takes back unfinished output, or must say whether it resumes", async () => {
    const { fleet, chat, worker } = await chatting();
    for (const [resumes, expected] of [
      [false, "Kept. "],
      [true, "Kept. Half"],
    ]) {
      const turn = await chat.send("a");
      const first = await worker.next();
      await write(worker, first, "Kept. ", STEP);
      await act(worker, "stream_chunk", first, { content: "Half", resume: resumes });
      await act(worker, "fail", first, { error: "lost", retry: true, retry_in_ms: 0 });
      const second = await worker.next();
      if (resumes) {
        await assert.rejects(act(worker, "complete", second), /has written nothing/);
        await act(worker, "stream_chunk", second, { part: STEP, resume: true });
      }
      await act(worker, "complete", second);
      assert.equal(textOf((await chat.turns()).at(-1)), expected);
      assert.equal((await chunksOf(fleet, turn)).at(-1).restart, resumes ? undefined : true);
    }
  });

  test("a device that knew a deleted conversation is told so, although the name was used again", async () => {
    const { chat } = await chatting(shout);
    await chat.exchange("old");
    const { version } = await chat.ok("GET");
    await chat.ok("DELETE");
    for (const text of ["new", "newer"]) await chat.exchange(text);
    const [returning, fresh] = [
      await chat.events({ lastEventId: `${version}` }),
      await chat.events({ lastEventId: "0" }),
    ];
    await until("both have events", () => returning.events.length > 0 && fresh.events.length === 2);
    assert.deepEqual(returning.names(), ["conversation.deleted"]);
    assert.ok(fresh.events.every(({ id }) => Number(id) > version));
  });

  test("a device that is ahead of the store is told to load again, and hears of later turns", async () => {
    const { chat } = await chatting(shout);
    await chat.exchange("one");
    const { version } = await chat.ok("GET");
    const events = await chat.events({ lastEventId: `${version + 100}` });
    await until("it is told", () => events.events.length > 0);
    await chat.exchange("two");
    await until("the next turn", () => events.named("conversation.turn").length > 0);
    assert.deepEqual([events.names()[0], events.events[0].id], ["conversation.reset", `${version}`]);
  });

  test("the answer to a known key says that its task, child or turn existed", async () => {
    const { fleet, chat, worker } = await chatting();
    const twice = async (make) => [(await make("first")).existed, (await make("second")).existed];
    assert.deepEqual(await twice(() => fleet.give({ key: "k" })), [undefined, true]);
    const child = { capability: "other", key: "k", parent_task_id: (await worker.next()).task.id };
    assert.deepEqual(await twice((input) => worker.push("task.create", { ...child, input })), [undefined, true]);
    const several = (input) => ({ children: [{ task: { capability: "other", key: "many", input } }] });
    const create = (input) => fleet.ok(worker.agent, `POST /${child.parent_task_id}/children`, several(input));
    assert.deepEqual(await twice(async (input) => (await create(input))[0]), [undefined, true]);
    assert.deepEqual(await twice(() => chat.send("same", { key: "k" })), [undefined, true]);

    for (const other of [{ capability: "other" }, { options: { euros: 900 } }]) {
      const { error } = await chat.ask("POST /turns", { message: "same", key: "k", ...other });
      assert.equal(error?.code, "IDEMPOTENCY_MISMATCH");
    }
  });

  test("a buyer answers no question that a subcontractor puts to the contractor's owner", async () => {
    const [buyer, contractor] = [await world.fleet(), await world.fleet()];
    const worker = await contractor.worker({ slots: 2 });
    const root = await buyer.give({ capability: contractor.capability, audience: "anybody" });
    await worker.next();
    const child = await worker.push("task.create", { capability: contractor.capability, parent_task_id: root.id });
    const questions = [approval("bill", { to: "owner" }), { id: "sum", kind: "input", to: "owner" }, approval("any")];
    await act(worker, "release", await worker.next(), { questions });
    const answer = (id) => buyer.refusal(buyer.owner, `POST /${root.id}/answers`, answers(`${child.id}:${id}`, true));
    assert.deepEqual([await answer("bill"), await answer("any")], ["VALIDATION_ERROR", undefined]);
    await buyer.ok(buyer.client, `POST /${root.id}/messages`, { content: "900" });
    const open = await contractor.ok(worker.agent, `POST /${child.id}/answers`, answers("bill", true));
    assert.deepEqual(open.questions, [questions[1]]);
  });

  for (const isOwn of [true, false]) {
    test(`simultaneous messages answer a child's staff question only for its owner (own: ${isOwn})`, async () => {
      const contractor = await world.fleet();
      const buyer = isOwn ? contractor : await world.fleet();
      const worker = await contractor.worker({ slots: 2 });
      const root = await buyer.give({ capability: contractor.capability, audience: "anybody" });
      await worker.next();
      const child = await worker.push("task.create", { capability: contractor.capability, parent_task_id: root.id });
      const questions = [{ id: "sum", kind: "input", to: "owner" }, approval("last")];
      await act(worker, "release", await worker.next(), { questions });
      const send = () => buyer.ok(buyer.client, `POST /${root.id}/messages`, { content: "900" });
      await Promise.all(Array.from({ length: 8 }, send));
      const open = await buyer.ok(buyer.owner, `POST /${root.id}/answers`, answers(`${child.id}:last`, true));
      assert.deepEqual(open.questions, []);
      const { questions: left } = await contractor.ok(worker.agent, `GET /${child.id}`);
      assert.deepEqual(
        left.map(({ id }) => id),
        isOwn ? [] : ["sum"],
      );
    });
  }
});
