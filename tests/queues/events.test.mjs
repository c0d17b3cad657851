// Events and callback URLs, as a worker without a library meets them.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { gzipSync } from "node:zlib";
import { cookieOf } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { act, answers, appFor, Chat, chunksOf, DAY_MS, delegate } from "../harness/conversations.mjs";
import { onQueues } from "../harness/queues.mjs";
import { credentialOf } from "../harness/rest.mjs";
import { record } from "../harness/step-records.mjs";
import { idIn, query } from "../harness/stored.mjs";

const PUBLIC_URL = "https://muster.example/base";
const [BYTES_MAX, EVENTS_MAX] = [4_096, 6];

const taking = (number, event) => ({
  number,
  revision: number,
  key: `/event:paid#${number}`,
  kind: "event",
  name: "paid",
  status: "completed",
  event,
});

describe("events", () => {
  const world = onQueues([
    `http.public_url="${PUBLIC_URL}/"`,
    `limits.task_event_bytes_max=${BYTES_MAX}`,
    `limits.events_per_task_max=${EVENTS_MAX}`,
    "limits.callbacks_per_task_max=2",
  ]);

  async function working(options) {
    const fleet = await world.fleet();
    const agent = await fleet.agent(options);
    const worker = await fleet.worker({ agent, slots: 9, records: {} });
    const list = ({ id }, query = {}, who = agent) => fleet.ok(who, `GET /${id}/events?${new URLSearchParams(query)}`);
    return {
      fleet,
      worker,
      list,
      claimed: (terms) => fleet.give(terms).then(() => worker.next()),
      send: ({ id }, name, body, key) => fleet.ask(fleet.client, `POST /${id}/events`, { name, body, key }),
      park: (claim, events, more) => act(worker, "release", claim, { wake_at_first: true, events, ...more }),
      untaken: async (task) => (await list(task, { name: "paid", untaken: true })).map(({ text }) => text),
      waits: async (task) => (await fleet.show(task)).waiting_for,
      async urlOf({ id }, name) {
        const { url } = await fleet.ok(agent, `POST /${id}/callbacks`, { name });
        assert.ok(url.startsWith(`${PUBLIC_URL}/api/v1/callbacks/`), url);
        return world.server.url + url.slice(PUBLIC_URL.length);
      },
    };
  }

  async function post(url, body, headers, method = "POST") {
    const response = await fetch(url, { method, body, headers });
    await response.arrayBuffer();
    return response.status;
  }

  test("wake their task whether they come before, during or after its parking, and only by their name", async () => {
    const { fleet, worker, send, park, untaken, waits, list } = await working();
    const task = await fleet.give({ delay_ms: DAY_MS });
    assert.deepEqual((await send(task, "paid", 1)).data, { task_id: task.id, number: 1, existed: false });
    await world.advance(DAY_MS);
    const first = await worker.next();
    assert.deepEqual(await untaken(task), ["1"]);

    await send(task, "paid", 2);
    assert.deepEqual(await worker.next("task.event"), { task_id: task.id, name: "paid" });
    await park(first, { paid: 1 }, { records: [taking(1, 1)] });
    const second = await worker.next();
    assert.deepEqual([second.records.records[0].event, await untaken(task)], [1, ["2"]]);

    await park(second, { paid: 2, lost: 0 }, { records: [taking(2, 2)] });
    await send(task, "shipped", 3);
    assert.deepEqual(await waits(task), ["event"]);
    await send(task, "paid", 4);
    assert.equal((await worker.next()).attempt, 3);
    assert.deepEqual(
      (await list(task, { after: 1 })).map(({ number, name, taken }) => [number, name, taken]),
      [
        [2, "paid", true],
        [3, "shipped", false],
        [4, "paid", false],
      ],
    );
  });

  test("that come after a timeout are kept, and none begins a task that names its provider", async () => {
    const { fleet, worker, claimed, send, park, untaken, waits } = await working();
    const claim = await claimed();
    await park(claim, { paid: 0 }, { sleep_ms: DAY_MS });
    assert.deepEqual(await waits(claim.task), ["event", "time"]);
    await world.advance(DAY_MS);
    await worker.next();
    await send(claim.task, "paid", { late: true });
    assert.deepEqual(await untaken(claim.task), ['{"late":true}']);

    const provider = await fleet.agent();
    const named = await fleet.give({ provider_agent_id: provider.id });
    await send(named, "paid");
    assert.deepEqual(await fleet.show(named).then(({ status, attempt }) => [status, attempt]), ["pending", 0]);
    await fleet.ok(provider, `POST /${named.id}/release`, { events: { paid: 1 } });
    assert.deepEqual(await waits(named), ["event"]);
    await send(named, "paid");
    assert.deepEqual(await waits(named), []);
  });

  test("do not steer, answer or become a turn, and end users neither send nor see them", async () => {
    const { fleet, worker, send, waits } = await working();
    const user = (await appFor(fleet)).user("ada", {
      exp: Math.floor(Date.parse((await world.advance(0)).now) / 1_000) + 3_600,
    });
    const chat = new Chat(fleet, "chat", user);
    const turn = await chat.send("Hello");
    const first = await worker.next();
    const early = await fleet.ask(fleet.client, `POST /${turn.id}/answers`, answers("q", true));
    assert.equal(early.error.code, "VALIDATION_ERROR");
    assert.match(early.error.message, /not asked a question with this id yet.*send an event/);

    await act(worker, "release", first, { questions: [{ id: "q", kind: "input", prompt: "Which?" }] });
    await send(turn, "q", "private");
    assert.deepEqual([await waits(turn), await fleet.ok(fleet.client, `GET /${turn.id}/messages`)], [["input"], []]);
    for (const route of ["GET", "POST"])
      assert.equal(await fleet.refusal(user, `${route} /${turn.id}/events`, { name: "q" }), "FORBIDDEN");
    await fleet.ok(user, `POST /${turn.id}/answers`, answers("q", "yes"));
    await act(worker, "complete", await worker.next());
    const turns = await chat.turns();
    assert.equal(turns.length, 1);
    assert.doesNotMatch(JSON.stringify([turns, await chunksOf(fleet, turn)]), /private/);
  });

  test("are rejected if they repeat a key with another body, even after the task has ended", async () => {
    const { worker, claimed, send, untaken, urlOf } = await working();
    const claim = await claimed();
    const { task } = claim;
    const url = await urlOf(task, "shipped");
    for (const body of ["try 1", "try 2"]) assert.equal(await post(url, body, { "webhook-id": "1" }), 200);
    const callBack = (body) => post(url, body, { "idempotency-key": "2" });
    assert.deepEqual([await callBack("a"), await callBack("a"), await callBack("b")], [200, 200, 422]);

    await send(task, "paid", { a: 1, b: 2 }, "k");
    assert.equal((await send(task, "paid", { b: 2, a: 1 }, "k")).data.existed, true);
    await send(task, "noted", "x".repeat(3_000), "k");
    assert.equal((await send(task, "noted", "x".repeat(3_000), "k")).data.existed, true);

    assert.equal((await send(task, "paid", { a: 1, b: 3 }, "k")).error.code, "IDEMPOTENCY_MISMATCH");
    assert.equal((await untaken(task)).length, 1);
    await act(worker, "complete", claim);
    assert.equal((await send(task, "noted", "x", "k")).error.code, "IDEMPOTENCY_MISMATCH");
  });

  test("reach the caller's tasks with some tags, their children and failed ones, once for each key", async () => {
    const [{ fleet, worker, claimed, untaken, send }, other] = [await working(), await working()];
    const tags = { order: "7" };
    const [open, failed, done] = [await claimed({ tags }), await claimed({ tags }), await claimed({ tags })];
    const [untagged, foreign] = [await claimed({ tags: { order: "8" } }), await other.claimed({ tags })];
    await delegate(worker, open);
    const child = await worker.next();
    await act(worker, "fail", failed, { error: { type: "no" }, retry: false });
    await act(worker, "complete", done);
    const notify = (body, headers) =>
      world.server.request("POST", "/api/v1/events", { ...credentialOf(fleet.client), body, headers });
    const result = { tasks: 3, refused: [], cursor: null };
    assert.deepEqual((await notify({ tags, name: "paid", body: 1, key: "k" })).data, result);
    assert.deepEqual((await notify({ tags, name: "paid", body: 1 }, { "idempotency-key": "k" })).data, result);
    const all = await Promise.all([open, child, failed, done, untagged].map(({ task }) => untaken(task)));
    assert.deepEqual([...all, await other.untaken(foreign.task)], [["1"], ["1"], ["1"], [], [], []]);

    for (let n = 1; n < EVENTS_MAX; n += 1) await send(open.task, "filler");
    const { tasks, refused } = (await notify({ tags, name: "paid" })).data;
    assert.deepEqual(
      [tasks, refused.map(({ task_id, code }) => [task_id, code])],
      [2, [[open.task.id, "limit_reached"]]],
    );
    for (const body of [
      { tags: {}, name: "paid" },
      { tags: { order: null }, name: "paid" },
      { tags, name: "" },
    ])
      assert.equal((await notify(body)).status, 422);
  });

  test("come by POST to a callback URL, byte for byte with their headers, and once for each id", async () => {
    const { fleet, worker, claimed, park, list, urlOf, waits } = await working({ owner: await world.server.user() });
    const claim = await claimed({ audience: "anybody" });
    const { task } = claim;
    const url = await urlOf(task, "paid");
    assert.deepEqual([await urlOf(task, "paid"), (await urlOf(task, "video")) === url], [url, false]);
    assert.equal(await fleet.refusal(worker.agent, `POST /${task.id}/callbacks`, { name: "third" }), "LIMIT_REACHED");
    await park(claim, { paid: 0 });
    for (const method of ["GET", "HEAD", "PUT"]) assert.equal(await post(url, undefined, {}, method), 405);
    assert.equal(await post(`${url.slice(0, -1)}${url.endsWith("0") ? 1 : 0}`, "{}"), 404);
    assert.equal(await post(url, "x".repeat(BYTES_MAX)), 413);
    assert.deepEqual(await waits(task), ["event"]);

    const [packed, marked] = [gzipSync("{}"), '\ufeff{ "a":\r\n1.0 }'];
    const own = { cookie: "a=b", "x-api-key": fleet.client.key };
    const signed = {
      "webhook-id": "1",
      "X-Signature": "s",
      authorization: "Bearer theirs",
      "content-encoding": "gzip",
    };
    for (const [body, headers] of [
      [packed, { ...signed, ...own }],
      [packed, signed],
      [Buffer.from(marked), { "idempotency-key": "2" }],
      [Buffer.from(marked), { "idempotency-key": "2" }],
      [undefined, {}],
    ])
      assert.equal(await post(url, body, headers), 200);
    await worker.next();
    const events = await list(task);
    assert.deepEqual(
      events.map(({ text, base64 }) => text ?? base64),
      [packed.toString("base64"), marked, ""],
    );
    assert.deepEqual(
      ["x-signature", "authorization", ...Object.keys(own), "connection"].map((name) => events[0].headers[name]),
      ["s", "Bearer theirs", undefined, undefined, undefined],
    );
    // What came to the URL of another owner's worker is not the client's to read.
    const [seen] = await list(task, {}, fleet.client);
    assert.deepEqual(seen, { number: 1, name: "paid", at: events[0].at, taken: false, callback: true });
  });

  test("keep a callback's query string as it was sent, except for Muster's own credentials", async () => {
    const { fleet, claimed, list, urlOf } = await working({ owner: await world.server.user() });
    const { task } = await claimed({ audience: "anybody" });
    const url = await urlOf(task, "paid");
    const sent = "outcome=declined&a=1+2&a=%FC%00&flag&&token=theirs&api_key=theirs";
    assert.equal(await post(`${url}?${sent}&key=${fleet.client.key}`), 200);
    assert.equal(await post(url, undefined, { "muster-callback-query": "a=1" }), 200);
    assert.equal(await post(`${url}?${"x".repeat(BYTES_MAX)}`), 413);
    const [first, second] = await list(task);
    assert.deepEqual([first.query, second.query, first.headers], [sent, undefined, second.headers]);
    assert.doesNotMatch(JSON.stringify(await list(task, {}, fleet.client)), /declined/);
  });

  test("count a service's redelivery of a callback once", async () => {
    const { claimed, untaken, urlOf } = await working();
    for (const header of [
      "Svix-Id",
      "X-GitHub-Delivery",
      "X-Shopify-Webhook-Id",
      "X-Amz-Sns-Message-Id",
      "X-Atlassian-Webhook-Identifier",
      "Linear-Delivery",
      "Twitch-Eventsub-Message-Id",
    ]) {
      const { task } = await claimed();
      const url = await urlOf(task, "paid");
      for (const id of ["a", "b", "a"]) assert.equal(await post(url, id, { [header]: id }), 200);
      assert.deepEqual(await untaken(task), ["a", "b"], header);
    }
  });

  test("follow a retry with their URLs and keys, except callbacks for repeated work; other ended tasks answer 410", async () => {
    const { fleet, worker, claimed, send, park, untaken, urlOf, waits } = await working();
    const claim = await claimed();
    const { task } = claim;
    const url = await urlOf(task, "paid");
    await post(url, "taken", { "webhook-id": "1" });
    await act(worker, "renew", claim, { records: [taking(1, 1)] });
    await act(worker, "fail", claim, { error: { type: "no" }, retry: false });
    assert.equal(await post(url, "while failed"), 200);

    const retry = await fleet.ok(fleet.client, `POST /${task.id}/retry`, { from: "start" });
    const again = await worker.next();
    assert.deepEqual([await urlOf(retry, "paid"), await untaken(retry)], [url, ["while failed"]]);
    await park(again, { paid: 2 });
    await post(url, "taken", { "webhook-id": "1" });
    assert.deepEqual(await waits(retry), ["event"]);
    assert.deepEqual((await send(task, "paid", 3, "k")).data, { task_id: retry.id, number: 3, existed: false });
    await act(worker, "complete", await worker.next());

    assert.deepEqual([await post(url, "late"), await post(url, "taken", { "webhook-id": "1" })], [410, 200]);
    assert.equal((await send(retry, "paid", 3, "k")).data.existed, true);
    const cancelled = await fleet.give({ delay_ms: DAY_MS });
    await fleet.ok(fleet.client, `POST /${cancelled.id}/cancel`);
    for (const ended of [task, cancelled]) assert.equal((await send(ended, "paid")).error.code, "TASK_ENDED");
    await fleet.ok(fleet.client, `DELETE /${retry.id}`);
    assert.equal(await post(url, "deleted"), 404);
  });

  for (const [from, again] of [
    ["ship", []],
    [2, ["callback", '"event"']],
    ["order", ['"event"']],
  ]) {
    test(`come again in a retry from step ${from} if taken later, except callbacks for repeated work`, async () => {
      const { fleet, worker, claimed, send, untaken, urlOf } = await working();
      const claim = await claimed();
      await post(await urlOf(claim.task, "paid"), "callback");
      await send(claim.task, "paid", "event");
      const steps = [record(1, "order"), taking(2, 1), taking(3, 2), record(4, "ship", { status: "failed" })];
      const records = steps.map((step, place) => ({ ...step, began: place, order: place + 1 }));
      const fail = (failing) => act(worker, "fail", failing, { error: "no", retry: false });
      await act(worker, "renew", claim, { records });
      await fail(claim);
      // A retry that does not need the events must still keep them for a later one.
      const first = await fleet.ok(fleet.client, `POST /${claim.task.id}/retry`);
      await fail(await worker.next());
      await fleet.ok(fleet.client, `POST /${first.id}/retry`, { from });
      assert.deepEqual(await untaken((await worker.next()).task), again);
    });
  }

  test("do not come again out of order if an earlier one is stored without its body", async () => {
    const { fleet, worker, claimed, send, untaken } = await working();
    const claim = await claimed();
    for (const body of ["the dropped one", 2, 3]) await send(claim.task, "paid", body);
    await act(worker, "renew", claim, { records: [taking(1, 1), taking(2, 2)] });
    await act(worker, "fail", claim, { error: "no", retry: false });
    await query(
      world.server,
      `UPDATE task_events SET body = NULL WHERE task = ${idIn(world.server, claim.task)} AND number = 1`,
    );
    await fleet.ok(fleet.client, `POST /${claim.task.id}/retry`, { from: 0 });
    assert.deepEqual(await untaken((await worker.next()).task), ["3"]);
  });

  test("are sent by the command, and shown as text by it and by the console", async () => {
    const [{ fleet, claimed, park, untaken }, { server }] = [await working(), world];
    const claim = await claimed({ tags: { order: fleet.capability } });
    const { id } = claim.task;
    await park(claim, { "<i>": 0 });
    const run = (...args) => muster(args, { env: { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken } });
    assert.match((await run("notify", "paid", "<b>", "--task", id)).stdout, /^Sent to task/);
    assert.match((await run("notify", "paid", '{"n": 2}', "--tag", `order=${fleet.capability}`)).stdout, /: 1\n/);
    assert.match((await run("notify", "paid", "{n: 2}", "--task", id)).stderr, /not valid JSON/);
    assert.deepEqual(await untaken(claim.task), ['"<b>"', '{"n":2}']);
    assert.match(
      (await run("task", "show", id)).stdout,
      /Waits for +<i>\n[^]*Events:\n +1 +not taken .* paid +"<b>"\n/,
    );
    const headers = { cookie: await cookieOf(server, fleet.owner.token) };
    const page = await server.request("GET", `/console/tasks/${id}`, { headers });
    assert.match(page.text, /Waiting for[^]*&lt;i&gt;[^]*paid[^]*not consumed[^]*&lt;b&gt;/);
  });

  test("under another spelling give a warning if the handler has waited in vain", async () => {
    const { fleet, worker, claimed, send } = await working();
    const claim = await claimed();
    for (const name of ["Paid", "unpaid"]) await send(claim.task, name, 1);
    await act(worker, "renew", claim, { records: [taking(1)] });
    await act(worker, "complete", claim);
    const { warnings } = await fleet.show(claim.task);
    assert.equal(warnings.length, 1);
    assert.match(warnings[0].message, /'Paid'.*'paid'/);
  });

  test("that were sent by tags pass to one later child that has those tags", async () => {
    const { fleet, worker, claimed, park } = await working();
    const parent = await claimed({ tags: { order: "7" } });
    const body = { tags: { order: "7" }, name: "paid", body: "by tags" };
    await world.server.ok("POST", "/api/v1/events", { ...credentialOf(fleet.client), body });
    async function waitingChild() {
      await delegate(worker, parent);
      const child = await worker.next();
      await park(child, { paid: 0 });
      return child.task;
    }
    const bodiesOf = async ({ id }) =>
      (await fleet.ok(worker.agent, `GET /${id}/events`)).map(({ text }) => JSON.parse(text));

    const first = await waitingChild();
    const woken = await worker.next();
    assert.deepEqual([woken.task.id, await bodiesOf(first)], [first.id, ["by tags"]]);
    await act(worker, "renew", woken, { records: [taking(1, 1)] });
    await act(worker, "complete", woken);
    assert.deepEqual(await bodiesOf(await waitingChild()), []);
  });

  test("that reached the parent before a waiting child existed give the child a warning", async () => {
    const { fleet, worker, claimed, send, park } = await working();
    const parent = await claimed();
    async function warningsOfWaitingChild() {
      const { id } = await delegate(worker, parent);
      await park(await worker.next(), { paid: 0 });
      return ((await fleet.ok(worker.agent, `GET /${id}`)).warnings ?? []).map(({ code }) => code);
    }

    await send(parent.task, "paid", 1);
    assert.deepEqual(await warningsOfWaitingChild(), ["event_unread"]);
    await act(worker, "renew", parent, { records: [taking(1, 1)] });
    assert.deepEqual(await warningsOfWaitingChild(), []);

    // An event that an earlier child has received too was meant for that child.
    await delegate(worker, parent);
    const earlierChild = await worker.next();
    for (const { task } of [parent, earlierChild]) await send(task, "paid", 2);
    await act(worker, "renew", earlierChild, { records: [taking(1, 1)] });
    await act(worker, "complete", earlierChild);
    assert.deepEqual(await warningsOfWaitingChild(), []);
  });
});
