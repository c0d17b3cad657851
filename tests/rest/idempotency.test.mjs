// Requests that are done once under their key, over REST.

import assert from "node:assert/strict";
import { before, test } from "node:test";
import { DAY_MS } from "../harness/conversations.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { REPLAYED } from "../harness/rest.mjs";
import { query } from "../harness/stored.mjs";
import { range, rate } from "../harness/streams.mjs";

const key = (name) => ({ "x-idempotency-key": name });

/** Leaves the store as a node does that dies between each request's commit and storing its response. */
const loseResponses = (server) =>
  query(server, "UPDATE keyed_requests SET state = 'pending', status = NULL, body = NULL, lease_until = 0");

const onNodeWithParties = onNodeWith({
  extend(world) {
    before(async () => {
      const { server } = world;
      world.owner = await server.user("Owner");
      world.client = await server.agent({ owner: world.owner, name: "Client" });
      world.provider = await server.agent({ name: "Provider" });
      world.body = (input = {}) => ({ provider_agent_id: world.provider.id, capability: "code", input });
      world.create = (name, input, who = { key: world.client.key }) =>
        server.request("POST", "/api/v1/tasks", { ...who, body: world.body(input), headers: key(name) });
      world.count = async () =>
        (await server.request("GET", "/api/v1/tasks?limit=1", { key: world.client.key })).body.meta.pagination
          .total_count;
    });
  },
});

onNodeWithParties("one node", ["drills.enabled=true"], (world) => {
  test("a request that is sent again under its key is done once, and answered as it was", async () => {
    const before = await world.count();
    const first = await world.create("k1", { n: 1 });
    assert.deepEqual([first.status, first.headers.get(REPLAYED)], [201, null]);
    for (let again = 0; again < 3; again += 1) {
      const answer = await world.create("k1", { n: 1 });
      assert.deepEqual([answer.status, answer.text, answer.headers.get(REPLAYED)], [201, first.text, "true"]);
      assert.match(answer.headers.get("content-type"), /^application\/json/);
    }
    assert.equal(await world.count(), before + 1);
    // Without a key, and under another, it is another request.
    assert.notEqual((await world.create("k2", { n: 1 })).data.id, first.data.id);
    assert.equal(
      (
        await world.server.request("POST", "/api/v1/tasks", { key: world.client.key, body: world.body({ n: 1 }) })
      ).headers.get(REPLAYED),
      null,
    );
    assert.equal(await world.count(), before + 3);
  });

  test("PUT is done once too, and what it was answered stays", async () => {
    const { server, client, provider } = world;
    const task = await server.task(client, provider);
    const complete = (output) =>
      server.request("PUT", `/api/v1/tasks/${task.id}/complete`, {
        key: provider.key,
        body: { output },
        headers: key("done"),
      });
    const [first, again] = [await complete(1), await complete(1)];
    assert.deepEqual([first.status, again.status, again.text], [200, 200, first.text]);
    const bare = await server.request("PUT", `/api/v1/tasks/${task.id}/complete`, {
      key: provider.key,
      body: { output: 1 },
    });
    assert.equal(bare.status, 409, "without the key it is refused");
  });

  test("another body, query or acting agent under the same key is a mismatch, and does nothing", async () => {
    const { server, owner, client } = world;
    const sibling = await server.agent({ owner, name: "Sibling" });
    const before = await world.count();
    assert.equal((await world.create("m1", { n: 1 })).status, 201);
    const answer = await world.create("m1", { n: 2 });
    assert.deepEqual(
      [answer.status, answer.error.code, answer.error.details.reason],
      [422, "IDEMPOTENCY_MISMATCH", "idempotency_mismatch"],
    );
    assert.equal(await world.count(), before + 1);
    const as = (agent) => world.create("m2", {}, { token: owner.token, agent: agent.id });
    assert.equal((await as(client)).status, 201);
    assert.equal((await as(sibling)).error.code, "IDEMPOTENCY_MISMATCH");
    assert.equal((await as(client)).headers.get(REPLAYED), "true");
  });

  test("a key is its owner's, for one method and path; a new credential keeps it, and a stranger gets nothing", async () => {
    const { server, provider } = world;
    const [one, two] = [await server.agent(), await server.agent()];
    const ask = (who, name = "shared") => world.create(name, {}, { key: who.key });
    const [first, other] = [await ask(one), await ask(two)];
    assert.deepEqual([other.status, other.headers.get(REPLAYED)], [201, null]);
    assert.notEqual(other.data.id, first.data.id);
    const cancelled = await server.request("POST", `/api/v1/tasks/${first.data.id}/cancel`, {
      key: one.key,
      body: {},
      headers: key("shared"),
    });
    assert.deepEqual([cancelled.status, cancelled.headers.get(REPLAYED)], [200, null]);
    const rotated = await server.ok("POST", "/api/v1/auth/rotate-key", { key: one.key, body: {} });
    const revoked = await ask(one);
    assert.deepEqual([revoked.status, revoked.headers.get(REPLAYED)], [401, null], "the old credential is none");
    const again = await ask({ key: rotated.api_key ?? rotated.key });
    assert.deepEqual([again.status, again.headers.get(REPLAYED), again.data.id], [201, "true", first.data.id]);
    assert.equal((await ask({ key: "ap_wrong" })).status, 401);
    const made = await server.ok("POST", `/api/v1/agents/${two.id}/credentials`, {
      key: two.key,
      body: { scopes: ["connect", "read"] },
    });
    const reader = await ask({ key: made.api_key ?? made.key });
    assert.deepEqual([reader.status, reader.headers.get(REPLAYED)], [403, null]);
    await server.ok("PUT", `/api/v1/admin/agents/${two.id}/status`, {
      token: server.adminToken,
      body: { status: "suspended" },
    });
    const suspended = await ask(two);
    assert.deepEqual([suspended.status, suspended.headers.get(REPLAYED)], [403, null]);
    assert.ok(provider.id);
  });

  test("lasting refusals are replayed; GETs, chunks and malformed keys are not stored", async () => {
    const { server, client, provider } = world;
    const bad = (capability) =>
      server.request("POST", "/api/v1/tasks", {
        key: client.key,
        body: { ...world.body(), capability },
        headers: key("bad"),
      });
    const [first, again] = [await bad(" "), await bad(" ")];
    assert.deepEqual(
      [first.status, again.status, again.headers.get(REPLAYED), again.text],
      [422, 422, "true", first.text],
    );
    for (const name of ["", " ", "x".repeat(129), "é"]) {
      const answer = await server.request("POST", "/api/v1/tasks", {
        key: client.key,
        body: world.body(),
        headers: key(name),
      });
      assert.deepEqual([answer.status, answer.error.field], [422, "x-idempotency-key"], name.slice(0, 3));
    }
    const shown = await server.request("GET", "/api/v1/tasks", { key: client.key, headers: key("bad") });
    assert.deepEqual([shown.status, shown.headers.get(REPLAYED)], [200, null]);
    const task = await server.task(client, provider);
    const emit = () =>
      server.request("POST", `/api/v1/tasks/${task.id}/chunk`, {
        key: provider.key,
        body: { content: "x" },
        headers: key("chunk"),
      });
    const chunks = [await emit(), await emit()];
    assert.deepEqual(
      chunks.map(({ data, headers }) => [data.seq, headers.get(REPLAYED)]),
      [
        [1, null],
        [1, null],
      ],
    );
  });

  test("an answer with a secret is not stored: the request is not done again, and says so", async () => {
    const { server, client } = world;
    const make = () =>
      server.request("POST", `/api/v1/agents/${client.id}/credentials`, {
        key: client.key,
        body: {},
        headers: key("secret"),
      });
    const list = async () =>
      (await server.ok("GET", `/api/v1/agents/${client.id}/credentials`, { key: client.key })).length;
    const before = await list();
    assert.equal((await make()).status, 201);
    const again = await make();
    assert.deepEqual(
      [again.status, again.error.code, again.error.details.answer_status],
      [409, "IDEMPOTENCY_ANSWER_NOT_KEPT", 201],
    );
    assert.equal(await list(), before + 1);
  });

  test("of many at once one is done; the others wait their turn or get its answer", async () => {
    const before = await world.count();
    for (const round of range(1, 5)) {
      const answers = await Promise.all(range(1, 20).map(() => world.create(`many ${round}`, { round })));
      const created = answers.filter(({ status, headers }) => status === 201 && !headers.get(REPLAYED));
      assert.equal(created.length, 1);
      for (const { status, data, error, headers } of answers) {
        if (status === 409) assert.equal(error.code, "IDEMPOTENCY_PENDING");
        else assert.deepEqual([status, data.id], [201, created[0].data.id], headers.get(REPLAYED) ?? "first");
      }
      const later = await world.create(`many ${round}`, { round });
      assert.deepEqual([later.headers.get(REPLAYED), later.data.id], ["true", created[0].data.id]);
    }
    assert.equal(await world.count(), before + 5);
  });

  test("a key survives kill -9, and a request that was cut off does not keep it for ever", async () => {
    const { server } = world;
    const first = await world.create("survives", { n: 1 });
    const before = await world.count();
    const names = range(1, 40).map((n) => `cut ${n}`);
    const cut = names.map((name) => world.create(name, { name }).catch(() => null));
    await cut[0];
    await server.kill();
    const answered = (await Promise.all(cut)).filter((answer) => answer?.status === 201);
    await server.startAgain();
    const again = await world.create("survives", { n: 1 });
    assert.deepEqual([again.status, again.headers.get(REPLAYED), again.data.id], [201, "true", first.data.id]);
    for (const answer of answered) {
      const replayed = await world.create(answer.data.input.name, { name: answer.data.input.name });
      assert.equal(replayed.data.id, answer.data.id, "what was answered is not done again");
    }
    await server.advanceClock(61_000);
    for (const name of names)
      assert.equal((await world.create(name, { name })).status, 201, `${name} is free after its lease`);
    const made = (await world.count()) - before;
    assert.equal(made, 40, "also what was stored and not answered");
  });

  test("a request whose response a crash has lost is not done again", async () => {
    const { server, client, provider } = world;
    const body = { to_agent_id: provider.id, type: "order", payload: {} };
    const send = () => server.request("POST", "/api/v1/messages", { key: client.key, body, headers: key("lost") });
    assert.equal((await send()).status, 201);
    const task = await world.create("lost", { n: 1 });
    await loseResponses(server);

    const { status, error } = await send();
    assert.deepEqual([status, error.code], [409, "IDEMPOTENCY_OUTCOME_UNKNOWN"]);
    assert.equal((await server.ok("GET", "/api/v1/messages", { key: provider.key })).length, 1);
    assert.equal((await world.create("lost", { n: 1 })).data.id, task.data.id, "a task has its key in its own row");
  });

  test("the keyed requests of the libraries are completed after a crash, and take effect once", async () => {
    const { server, client } = world;
    const post = (path, body) => server.ok("POST", `/api/v1${path}`, { key: client.key, body, headers: key("cut") });
    const task = (await world.create("steered", {})).data;
    for (const [name, conversation] of [["plain"], ["turn", "chat"]]) {
      const body = { every_ms: 30 * DAY_MS, if_busy: "queue", conversation, task: { capability: "code", input: "Go" } };
      await server.ok("PUT", `/api/v1/schedules/${name}`, { key: client.key, body });
    }
    const sendAll = async () => [
      (await post(`/tasks/${task.id}/messages`, { content: "Faster" })).id,
      (await post("/schedules/plain/run")).task_id,
      (await post("/schedules/turn/run")).task_id,
    ];

    const first = await sendAll();
    await loseResponses(server);
    assert.deepEqual(await sendAll(), first);
    assert.equal((await server.ok("GET", `/api/v1/tasks/${task.id}/messages`, { key: client.key })).length, 1);

    await server.advanceClock(DAY_MS + 61_000);
    for (const id of await sendAll()) assert.ok(id && !first.includes(id), "an expired key can be used again");
  });

  test("a key is forgotten after 24 hours", async () => {
    const { server } = world;
    const first = await world.create("daily", { n: 1 });
    await server.advanceClock(24 * 3_600_000 - 60_000);
    assert.equal((await world.create("daily", { n: 1 })).data.id, first.data.id);
    await server.advanceClock(61_000);
    const next = await world.create("daily", { n: 2 });
    assert.deepEqual([next.status, next.headers.get(REPLAYED)], [201, null]);
    assert.notEqual(next.data.id, first.data.id);
  });

  test("queued and addressed tasks and hirings can reuse an expired key, with or without a price", async () => {
    const { server, client, provider } = world;
    const post = (path, name, body) =>
      server.ok("POST", `/api/v1${path}`, { key: client.key, body, headers: key(name) });
    await server.ok("POST", "/api/v1/admin/ledger/credit", {
      token: server.adminToken,
      body: { agent_id: client.id, amount: "10" },
    });
    const orderAll = async () => [
      (await post("/tasks", "queued", { capability: "code" })).id,
      (await post("/tasks", "addressed", world.body())).id,
      (await post(`/agents/${provider.id}/hire`, "free", { queue: true })).task.id,
      (await post("/tasks", "priced", { ...world.body(), price: "1" })).id,
      (await post(`/agents/${provider.id}/hire`, "hired", { price: "1", queue: true })).task.id,
    ];

    const earlier = await orderAll();
    await server.advanceClock(DAY_MS + 61_000);
    const later = await orderAll();
    assert.deepEqual(await orderAll(), later);
    for (const [index, id] of later.entries()) {
      const { warnings } = await server.ok("GET", `/api/v1/tasks/${id}`, { key: client.key });
      assert.notEqual(id, earlier[index]);
      assert.deepEqual(
        (warnings ?? []).filter(({ code }) => !code.startsWith("no_worker")),
        [],
      );
    }
  });
});

onNodeWithParties(
  "small bounds",
  ["limits.idempotency_answer_bytes_max=2000", `limits.requests_per_credential=${rate(12, 1, 60_000)}`],
  (world) => {
    test("an answer that is too large is not kept, and a replay counts as a request", async () => {
      const { server } = world;
      const create = () => world.create("large", { text: "x".repeat(2_000) });
      const [first, same] = [await create(), await create()];
      assert.deepEqual([first.status, same.data.id], [201, first.data.id], "a task is found again by its key");
      const writer = await server.agent();
      const task = await server.task(writer, await server.agent());
      const write = () =>
        server.request("POST", `/api/v1/tasks/${task.id}/messages`, {
          key: writer.key,
          headers: { "idempotency-key": "large" },
          body: { content: "x".repeat(2_000) },
        });
      assert.equal((await write()).status, 201);
      const again = await write();
      assert.deepEqual([again.status, again.error.details.answer_status], [409, 201]);
      const other = await server.agent();
      const ask = () => world.create("again", {}, { key: other.key });
      const statuses = [];
      for (const _ of range(1, 14)) statuses.push((await ask()).status);
      assert.deepEqual(statuses, [...Array(12).fill(201), 429, 429]);
    });

    test("a request that was refused for the moment is done when it comes again", async () => {
      const { server } = world;
      const other = await server.agent();
      for (const _ of range(1, 12)) await server.request("GET", "/api/v1/tasks", { key: other.key });
      const refused = await world.create("later", {}, { key: other.key });
      assert.equal(refused.status, 429);
      const session = await server.request("POST", "/api/v1/tasks", {
        key: other.key,
        body: world.body(),
        headers: key("later"),
      });
      assert.deepEqual(
        [session.status, session.headers.get(REPLAYED)],
        [429, null],
        "not the answer of before, but a new one",
      );
    });
  },
);
