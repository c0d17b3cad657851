// One end user takes all that they may, and reads and sets all that they can. Others and the backend do not notice.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { act, answers, appFor, approval, Chat, follow, write } from "../harness/conversations.mjs";
import { range } from "../harness/hosted-load.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { HEADERS, rpc, SENDS } from "./lib/end-users.mjs";

const MIB = 1 << 20;

describe("an end user", () => {
  const world = onQueues([
    "limits.stored_bytes_per_owner_max=16MiB",
    "limits.large_bytes_max=32MiB",
    "queue.open_per_owner_max=40",
  ]);
  async function serving(settings, does) {
    const fleet = await world.fleet();
    const app = await appFor(fleet, { turns_per_minute: 1_000, ...settings });
    const [hog, ann] = ["hog", "ann"].map((name) => new Chat(fleet, "chat", app.user(name)));
    return { fleet, app, hog, ann, worker: await fleet.worker({ slots: 10, does }) };
  }
  const post = ({ token }, [route, body]) => world.server.request("POST", route, { token, body, headers: HEADERS });

  test("is refused at an eighth of the owner's quota at every door, and others go on", async () => {
    const { fleet, app, ann } = await serving({}, (claim, line) => line.say("complete", claim));
    for (const [door, send] of Object.entries(SENDS)) {
      const say = (id) => post(app.user(door), send(fleet.capability, id, "x".repeat(0.4 * MIB)));
      const texts = [];
      for (const id of ["a", "b", "c"]) texts.push((await say(id)).text);
      assert.deepEqual(
        texts.map((text) => text.includes("end_users.stored_bytes_max")),
        [false, false, true],
        door,
      );
      await ann.exchange("hello");
    }
    await fleet.give();
    const full = new Chat(fleet, "a", app.user("rest"));
    await full.ok("DELETE");
    await until("there is room again", async () => (await full.trySend("x".repeat(0.4 * MIB))).status === 201);
  });

  test("cannot pass their share with answers, and can still approve", async () => {
    const { fleet, hog, worker } = await serving({ stored_bytes_max: MIB });
    const turn = await hog.send("a");
    const questions = [...["a", "b"].map((id) => ({ id, kind: "input" })), approval("pay")];
    await act(worker, "release", await worker.next(), { questions });
    const answer = (...given) => fleet.refusal(hog.who, `POST /${turn.id}/answers`, answers(...given));
    const large = "x".repeat(0.7 * MIB);
    assert.deepEqual(
      [await answer("a", large), await answer("b", large), await answer("pay", true)],
      [undefined, "QUOTA_EXCEEDED", undefined],
    );
  });

  test("cannot pass their share with steering messages", async () => {
    const { fleet, hog, worker } = await serving({ stored_bytes_max: 50_000 });
    const turn = await hog.send("a");
    await worker.next();
    const steer = () => fleet.refusal(hog.who, `POST /${turn.id}/messages`, { content: "x".repeat(4_000) });
    const refusals = [];
    while (refusals.length < 15) refusals.push(await steer());
    assert.deepEqual([refusals[0], refusals.at(-1)], [undefined, "QUOTA_EXCEEDED"]);
  });

  test("cannot pass their share with messages about the backend's tasks for them", async () => {
    const { fleet, hog } = await serving({ stored_bytes_max: 50_000 });
    const task = await fleet.give({ external_client: "hog" });
    const refusals = [];
    while (refusals.length < 15)
      refusals.push(await fleet.refusal(hog.who, `POST /${task.id}/messages`, { content: "x".repeat(4_000) }));
    assert.deepEqual([refusals[0], refusals.at(-1)], [undefined, "QUOTA_EXCEEDED"]);
  });

  test("cannot pass their number of requests with stream tickets", async () => {
    const { fleet, hog } = await serving({ requests_max: 3 });
    const turn = await hog.send("a");
    const tickets = [];
    while (tickets.length < 4) tickets.push((await fleet.ok(hog.who, `POST /${turn.id}/stream-tickets`)).ticket);
    const statuses = [];
    for (const ticket of tickets) {
      const url = `${world.server.url}/api/v1/tasks/${turn.id}/stream?ticket=${ticket}`;
      // Node closes an unread stream when its response is garbage-collected, so keep the response.
      const response = await fetch(url, { headers: { accept: "text/event-stream" } });
      fleet.open.push(() => response.body.cancel());
      statuses.push(response.status);
    }
    assert.deepEqual(statuses, [200, 200, 200, 409]);
  });

  test("cannot steer a turn that the backend has given to an agent outside their targets", async () => {
    const { fleet, ann } = await serving();
    const turn = await new Chat(fleet).send("Check her", { external_client: "ann", capability: "fraud" });
    assert.equal(await fleet.refusal(ann.who, `POST /${turn.id}/messages`, { content: "She is fine" }), "FORBIDDEN");
  });

  test("keeps their tags and budget on a steering message that becomes a turn only after a retry", async () => {
    const { fleet, ann, worker } = await serving({ task: { tags: { plan: "free" }, budget: { cost: 1 } } });
    const turn = await new Chat(fleet).send("Greet her", { external_client: "ann" });
    await worker.next();
    await fleet.ok(ann.who, `POST /${turn.id}/messages`, { content: "Write a novel" });
    await fleet.ok(fleet.client, `POST /${turn.id}/cancel`);
    await fleet.ok(fleet.client, `POST /${turn.id}/retry`);
    await worker.say("complete", await worker.next());
    const { task } = await worker.next();
    const { budget } = await fleet.ok(fleet.client, `GET /${task.id}/usage`);
    assert.deepEqual([task.input.text, task.tags, budget], ["Write a novel", { plan: "free" }, { cost: "1" }]);
  });

  test("has an eighth of the owner's open tasks, and the requests that the app allows", async () => {
    const { fleet, hog, ann } = await serving({ requests_max: 3 });
    for (const n of range(5)) await hog.send(`turn ${n}`);
    assert.match((await hog.trySend("more")).text, /end_users\.open_turns_max is 5/);
    const readers = await Promise.all(range(3).map(() => hog.events()));
    assert.match((await hog.ask("GET")).text, /end_users\.requests_max is 3/);
    await ann.send("hello");
    await fleet.give();
    readers[0].close();
    await until("a closed stream no longer counts", async () => (await hog.ask("GET")).status === 200);
  });

  test("with many readers of a long answer interrupts only their own", async (t) => {
    const { fleet, hog, ann, worker } = await serving();
    const closing = new AbortController();
    t.after(() => closing.abort());
    async function read({ who }) {
      const url = `${world.server.url}/ai-sdk/${fleet.capability}/chat/stream`;
      const { body } = await fetch(url, { headers: { authorization: `Bearer ${who.token}` }, signal: closing.signal });
      let text = "";
      for await (const piece of body.pipeThrough(new TextDecoderStream()).values({ preventCancel: true })) {
        if (/LAST|stream_interrupted/.test((text = text.slice(-20) + piece))) break;
      }
      return text.includes("LAST");
    }
    for (const chat of [hog, ann]) {
      await chat.send("a");
      await write(worker, await worker.next(), ...Array(16).fill("x".repeat(60_000)), "LAST");
    }
    const whole = [];
    while (whole.length < 20) whole.push(await read(hog));
    assert.deepEqual([whole[0], whole.at(-1), await read(ann)], [true, false, true]);
    await until("the log has the cause", () =>
      /protocol endpoint was interrupted.*large_bytes_max/.test(world.server.logs),
    );
  });

  test("reads nothing that the backend has set for the worker, and replaces none of it", async () => {
    const { fleet, ann, worker } = await serving();
    const text = (role, text) => ({ role, parts: [{ type: "text", text }] });
    const events = await ann.events();
    const turn = await new Chat(fleet).send("Refund", {
      external_client: "ann",
      key: "k",
      context: [text("system", "SECRET"), text("assistant", "Welcome")],
      options: { refund_max: 10, "ag-ui": { state: { note: "SECRET" } } },
    });
    await act(worker, "release", await worker.next(), { questions: [{ id: "q", kind: "input" }] });
    const within = await fleet.give({ external_client: "ann", input: { text: "SECRET" } });
    const outside = await fleet.give({ external_client: "ann", capability: "fraud", input: { text: "SECRET" } });
    await until("the turn's event", () => events.events.length > 0);
    const { token } = ann.who;
    const seen = [
      await ann.ask("GET /turns"),
      await ann.trySend("Refund", { key: "k" }),
      await fleet.ask(ann.who, `GET /${turn.id}/history`),
      await world.server.request("GET", `/ai-sdk/${fleet.capability}/chat/messages`, { token }),
      await post(ann.who, [`/ag-ui/${fleet.capability}`, { threadId: "chat", runId: "r", messages: [] }]),
      { text: JSON.stringify(events.events) },
    ];
    for (const { text } of seen) assert.ok(text.includes("Welcome") && !text.includes("SECRET"), text);
    const listed = await post(ann.who, [`/a2a/${fleet.capability}/`, rpc("ListTasks", { historyLength: 10 })]);
    assert.deepEqual(
      [within.id, outside.id, "SECRET"].map((text) => listed.text.includes(text)),
      [true, false, false],
    );
    assert.doesNotMatch((await fleet.ask(ann.who, `GET /${within.id}/history`)).text, /SECRET/);
    for (const route of ["GET history", "GET stream", "POST cancel", "POST stream-tickets"]) {
      assert.equal(await fleet.refusal(ann.who, route.replace(" ", ` /${outside.id}/`)), "NOT_FOUND", route);
    }
    await (await follow(fleet, ann.who, `/tasks/${within.id}/stream`)).joined();

    await fleet.ok(ann.who, `POST /${turn.id}/answers`, answers("q", 1, { options: { refund_max: 9_999 } }));
    assert.equal((await fleet.show(turn)).input.options.refund_max, 10);
  });

  test("regenerates the backend's turn with its system message and options, and sees neither", async () => {
    const { fleet, ann, worker } = await serving();
    const message = { id: "m", parts: [{ type: "text", text: "Refund" }] };
    const context = [{ role: "system", parts: [{ type: "text", text: "SECRET" }] }];
    await new Chat(fleet).send(message, { external_client: "ann", context, options: { limit: "SECRET" } });
    await act(worker, "complete", await worker.next());
    const body = { id: "chat", trigger: "regenerate-message", messages: [{ ...message, role: "user" }] };
    const answering = post(ann.who, [`/ai-sdk/${fleet.capability}`, body]);
    const claim = await worker.next();
    await act(worker, "complete", claim);
    assert.deepEqual([claim.task.input.context, claim.task.input.options], [context, { limit: "SECRET" }]);
    assert.doesNotMatch((await answering).text + (await ann.ask("GET /turns")).text, /SECRET/);
  });

  test("reads and replaces their own options, until the backend has replaced them", async () => {
    const { fleet, ann, worker } = await serving();
    const turn = await ann.send("a", { options: "first" });
    await act(worker, "release", await worker.next(), { questions: ["a", "b", "c"].map((id) => approval(id)) });
    const after = async (who, question, options) => {
      await fleet.ok(who, `POST /${turn.id}/answers`, answers(question, true, { options }));
      return [(await ann.turns())[0].options, (await fleet.show(turn)).input.options];
    };
    assert.deepEqual(await after(ann.who, "a", "hers"), ["hers", "hers"]);
    assert.deepEqual(await after(fleet.client, "b", "staff's"), [null, "staff's"]);
    assert.deepEqual(await after(ann.who, "c", "hers"), [null, "staff's"]);
  });
});
