// Questions to people at /v1: those that peers exchange as messages, and those that the server keeps.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { App, onApp } from "../harness/realtime.mjs";
import { sleep, until } from "../harness/server.mjs";

describe("questions to people", () => {
  const world = onApp();
  const { peer } = world;
  const ask = async (body) => {
    const { status, body: asked } = await world.app.call("POST", "/interventions", { deadline_ms: 60_000, ...body });
    assert.equal(status, 201, JSON.stringify(asked));
    return asked;
  };
  const look = async (id, query = "") => (await world.app.call("GET", `/interventions/${id}${query}`)).body;

  test("a page can name the message to which it replies", async () => {
    const [agent, page] = [await peer("agent"), await peer("ada")];
    const requestId = `intervention-${Date.now()}`;
    agent.write({ type: "send", to: "ada", data: { kind: "intervention-request", action: "pay" }, requestId });
    const asked = await page.next("direct");
    assert.equal(asked.requestId, requestId);
    page.write({
      type: "send",
      to: asked.from,
      data: { kind: "intervention-reply", inReplyTo: asked.requestId, decision: "approve" },
    });
    assert.equal((await agent.next("direct")).data.inReplyTo, requestId);
  });

  test("every device of a person is asked, now and later, and one answer counts", async () => {
    const [phone, other] = [await peer("ada"), await peer("bob")];
    const asked = await ask({
      to: "ada",
      from: "agent",
      question: { text: "Pay 10?" },
      options: ["yes", "no"],
      default: "no",
    });
    assert.equal(asked.status, "open");
    const { type, ...frame } = await phone.next("intervention");
    assert.deepEqual([type, frame], ["intervention", asked]);
    const [desk, agent] = [await peer("ada"), await peer("agent")];
    assert.deepEqual((await desk.next("intervention")).id, asked.id);
    const reply = (from, answer) => from.ask({ type: "intervention_reply", id: asked.id, answer });
    assert.equal((await reply(other, "yes")).code, "not_found");
    assert.equal((await reply(desk, "maybe")).code, "invalid_answer");
    const waiting = look(asked.id, "?wait_ms=20000");
    assert.equal((await reply(desk, "yes")).type, "ack");
    for (const one of [phone, desk, agent]) {
      const { ts, ...told } = await one.next("intervention_reply");
      assert.ok(ts >= asked.ts);
      assert.deepEqual(told, {
        type: "intervention_reply",
        id: asked.id,
        status: "answered",
        to: "ada",
        answer: "yes",
      });
    }
    assert.equal((await waiting).answer, "yes");
    // The same again is no other answer, for its acknowledgement may have been lost.
    assert.equal((await reply(phone, "yes")).type, "ack");
    assert.equal((await reply(phone, "no")).code, "already_answered");
    await (await peer("ada")).ask({ type: "subscribe", channel: "x" });
    assert.ok(!world.open.at(-1).frames.some((one) => one.type === "intervention"));
  });

  test("a request that is repeated with the header Idempotency-Key asks once", async () => {
    const question = { to: "dan", question: "Go on?", deadline_ms: 60_000 };
    const post = () => world.app.call("POST", "/interventions", question, { headers: { "idempotency-key": "k" } });
    const [first, second] = [await post(), await post()];
    assert.deepEqual([second.status, second.body.id], [201, first.body.id]);
    await (await peer("dan")).ask({ type: "intervention_reply", id: first.body.id, answer: "yes" });
  });

  test("a peer asks a question, and sees its outcome after a reconnect", async () => {
    const agent = await peer("agent");
    const question = {
      type: "intervention",
      to: "carol",
      question: "Go on?",
      deadline_ms: 60_000,
      idempotencyKey: "k",
    };
    const { id } = await agent.ask(question);
    assert.equal((await agent.ask(question)).id, id);
    assert.equal((await agent.ask({ ...question, question: "Stop?" })).code, "idempotency_mismatch");
    await agent.close();
    const carol = await peer("carol");
    assert.equal((await carol.next("intervention")).from, "agent");
    await carol.ask({ type: "intervention_reply", id, answer: { go: true } });
    const back = await peer("agent");
    assert.equal((await back.ask({ type: "intervention", id })).type, "ack");
    assert.deepEqual((await back.next("intervention_reply")).answer, { go: true });
    assert.equal((await (await peer("eve")).ask({ type: "intervention", id })).code, "not_found");
    // Another one may use the same key.
    const other = await peer("other");
    assert.notEqual((await other.ask(question)).id, id);
    const mute = await peer("mute", { permissions: ["publish"] });
    assert.equal((await mute.ask(question)).code, "action_not_permitted");
  });

  test("an unanswered question takes its default, or expires", async () => {
    const dan = await peer("dan");
    const [one, two] = [
      await ask({ to: "dan", question: "?", deadline_ms: 300, default: null }),
      await ask({ to: "dan", question: "?", deadline_ms: 300 }),
    ];
    assert.deepEqual((({ status, answer }) => [status, answer])(await look(one.id, "?wait_ms=20000")), [
      "default",
      null,
    ]);
    assert.equal((await look(two.id, "?wait_ms=20000")).status, "expired");
    assert.equal((await dan.ask({ type: "intervention_reply", id: two.id, answer: 1 })).code, "already_answered");
    const three = await ask({ to: "dan", question: "?" });
    const list = async () =>
      (await world.app.call("GET", "/interventions?to=dan")).body.interventions.map(({ id }) => id);
    assert.deepEqual(await list(), [three.id]);
    assert.equal((await world.app.call("DELETE", `/interventions/${three.id}`)).body.status, "cancelled");
    assert.deepEqual(await list(), []);
    for (const [body, error] of [
      [{ to: "", question: "?", deadline_ms: 1 }, "invalid_peer_id"],
      [{ to: "dan", question: "?" }, "invalid_request"],
      [{ to: "dan", question: "?", deadline_ms: 0 }, "invalid_request"],
      [{ to: "dan", question: "?", deadline_ms: 9, options: ["a"], default: "b" }, "invalid_request"],
    ]) {
      assert.equal((await world.app.call("POST", "/interventions", body)).body.error, error, JSON.stringify(body));
    }
    assert.equal((await world.app.call("GET", "/interventions/x")).status, 404);
    const stranger = await App.make(world.server);
    assert.equal((await stranger.call("GET", `/interventions/${one.id}`)).status, 404);
  });

  test("a person who connects gets all open questions in order, however large", async () => {
    for (let n = 0; n < 45; n += 1) await ask({ to: "gus", question: { n, text: "x".repeat(30_000) } });
    const gus = await peer("gus");
    gus.socket.pause();
    await sleep(200);
    gus.socket.resume();
    const asked = () => gus.frames.filter(({ type }) => type === "intervention").map(({ question }) => question.n);
    await until("all have come", () => asked().length === 45);
    assert.deepEqual(
      asked(),
      Array.from({ length: 45 }, (_, n) => n),
    );
  });

  test("a question survives kill -9", async () => {
    const asked = await ask({ to: "fay", question: "?", deadline_ms: 60_000 });
    const brief = await ask({ to: "fay", question: "?", deadline_ms: 500, default: "late" });
    await world.server.kill();
    await sleep(500);
    await world.server.startAgain();
    const fay = await peer("fay");
    await until("it is asked", () => fay.frames.some(({ id }) => id === asked.id));
    assert.equal((await fay.ask({ type: "intervention_reply", id: asked.id, answer: 1 })).type, "ack");
    assert.equal((await look(asked.id)).answer, 1);
    assert.equal((await look(brief.id, "?wait_ms=20000")).answer, "late");
  });
});
