// Webhooks against a real receiver on loopback.

import assert from "node:assert/strict";
import { createHmac } from "node:crypto";
import net from "node:net";
import { afterEach, test } from "node:test";
import { cookieOf, deliveriesSent, list, submit } from "../harness/admin.mjs";
import { Bare } from "../harness/bare.mjs";
import { act, approval, Chat, delegate } from "../harness/conversations.mjs";
import { listen } from "../harness/events.mjs";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { credit, openChannel } from "../harness/money.mjs";
import { MAIN } from "../harness/mounts.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { collect, join, push } from "../harness/phoenix.mjs";
import { Fleet } from "../harness/queues.mjs";
import { Schedules } from "../harness/schedules.mjs";
import { until } from "../harness/server.mjs";
import { idIn, query } from "../harness/stored.mjs";
import { DAY_MS } from "../harness/time.mjs";
import { LOOPBACK, Receiver } from "./lib/receiver.mjs";

function verify(request, secret) {
  assert.equal(request.method, "POST");
  assert.equal(request.headers["content-type"], "application/json");
  assert.equal(
    request.headers["x-webhook-signature"],
    createHmac("sha256", secret).update(request.raw).digest("base64"),
  );
  assert.equal(request.headers["x-webhook-id"], request.body.id);
  assert.equal(request.headers["x-webhook-event"], request.body.event);
  assert.match(request.headers["x-webhook-timestamp"], /^\d{10}$/);
}

const onWebhooksNode = onNodeWith({
  set: ["drills.enabled=true", "webhooks.poll_ms=50", "webhooks.retry_base_ms=100", "alerts.every_ms=200"],
  extend(world) {
    const receivers = [];
    world.alertOf = (owner, type) =>
      until(type, async () => (await list(world.server, owner, "alerts")).some((alert) => alert.type === type));
    world.receiver = async () => {
      const receiver = await Receiver.start();
      receivers.push(receiver);
      return receiver;
    };
    afterEach(async () => {
      for (const receiver of receivers.splice(0)) await receiver.end();
    });
  },
});

const SETTINGS = [LOOPBACK, "ledger.platform_fee_bps=500", "limits.message_retry_ms=20", "webhooks.timeout_ms=60000"];

onWebhooksNode("webhooks", SETTINGS, (world) => {
  /** A receiver for each of these, by name: who, and what of. */
  world.hooks = async (of) => {
    const hooks = {};
    for (const [name, [who, events]] of Object.entries(of)) {
      hooks[name] = await world.receiver();
      await world.ok("POST", "/webhooks", who, { url: hooks[name].url, events });
    }
    return hooks;
  };
  /** Joins an agent's messages and acknowledges none. */
  world.silent = async (agent) => {
    const socket = await world.connections.socket(world.server, "/socket", agent.key, { heartbeatIntervalMs: 300 });
    const channel = socket.channel(`messages:${agent.id}`, {});
    const taken = collect(channel, "new_message");
    assert.equal((await join(channel)).status, "ok");
    return { channel, taken };
  };

  test("a backend hears of a background child's question, and of the cancellations that deleting its chat causes", async () => {
    const fleet = await Fleet.make(world.server, []);
    const { hook } = await world.hooks({ hook: [fleet.client, ["task.input_needed", "task.cancelled"]] });
    const worker = await fleet.worker({ slots: 2 });
    const send = { capability: fleet.capability, message: "Refund it", metadata: { secret: "canary" } };
    await world.ok("POST", "/conversations/chat/turns", fleet.client, send);
    const turn = await worker.next();
    const child = await delegate(worker, turn);
    const childClaim = await worker.next();
    await act(worker, "complete", turn, {});
    await act(worker, "release", childClaim, { questions: [approval("pay")] });
    assert.equal((await hook.next("task.input_needed")).body.data.task.id, child.id);

    // Deliveries fail until the erasure has ended, so one of them is sent after it.
    hook.answer = () => 503;
    const open = await world.ok("POST", "/conversations/chat/turns", fleet.client, send);
    await world.ok("DELETE", "/conversations/chat", fleet.client);
    hook.answer = () => 200;
    const { body } = await hook.next("task.cancelled", ({ raw }) => !raw.includes("canary"));
    assert.deepEqual([body.data.task.id, body.data.task.status], [open.id, "cancelled"]);
    worker.close();
  });

  test("the events that are discarded with a deleted chat are counted", async () => {
    const fleet = await Fleet.make(world.server, []);
    const { hook } = await world.hooks({ hook: [fleet.client, ["task.completed", "task.failed"]] });
    const worker = await fleet.worker();
    const send = () =>
      world.ok("POST", "/conversations/chat/turns", fleet.client, { capability: fleet.capability, message: "Hi" });

    hook.answer = () => 503;
    await send();
    await act(worker, "complete", await worker.next(), {});
    await send();
    await act(worker, "fail", await worker.next(), { error: { type: "Oops", message: "no" }, retry: false });
    await world.ok("DELETE", "/conversations/chat", fleet.client);

    const lostEvents = async () => (await world.ok("GET", "/webhooks", fleet.client))[0].lost_events;
    assert.equal((await until("the loss is counted", lostEvents)).count, 2);
    worker.close();
  });

  test("a question for the provider reaches the webhook of the provider's owner, and not the client's", async () => {
    const [buyers, sellers] = [await Fleet.make(world.server, []), await Fleet.make(world.server, [])];
    const events = ["task.input_needed"];
    const { ofBuyer, ofSeller } = await world.hooks({
      ofBuyer: [buyers.owner, events],
      ofSeller: [sellers.owner, events],
    });
    const worker = await sellers.worker();
    const task = await buyers.give({ capability: sellers.capability, provider_agent_id: worker.agent.id });
    await act(worker, "release", await worker.next(), { questions: [{ ...approval("ship"), to: "provider" }] });

    assert.equal((await ofSeller.next("task.input_needed")).body.data.task.id, task.id);
    await deliveriesSent(world.server);
    assert.deepEqual(ofBuyer.requests, []);
    worker.close();
  });

  test("an escalation reaches the webhooks of the team's owner, which get the same event_id for it", async () => {
    const owner = await world.server.user();
    const [leader, member] = [await world.server.agent({ owner }), await world.server.agent()];
    const events = ["team.escalated"];
    const { old, next } = await world.hooks({ old: [owner, events], next: [owner, events] });
    const team = await world.ok("POST", "/teams", leader, { name: "Crew", member_agent_ids: [member.id] });
    const socket = await world.connections.socket(world.server, "/socket", member.key);
    const channel = socket.channel(`team:${team.id}`, {});
    await join(channel);

    const eventIds = new Set();
    for (const reason of ["stuck", "still stuck"]) {
      const { id } = (await push(channel, "escalate", { reason })).response;
      const isThisOne = ({ body }) => body.data.escalation.id === id;
      const [first, second] = [await old.next(events[0], isThisOne), await next.next(events[0], isThisOne)];
      assert.deepEqual(first.body.data, { team: { id: team.id }, escalation: { id } });
      assert.notEqual(first.body.id, second.body.id);
      assert.equal(first.body.event_id, second.body.event_id);
      eventIds.add(first.body.event_id);
    }
    assert.equal(eventIds.size, 2);
  });

  test("deleting a webhook says how many events it has not received", async () => {
    const agent = await world.server.agent();
    const { hook } = await world.hooks({ hook: [agent, []] });
    hook.answer = () => 503;
    const [{ id }] = await world.ok("GET", "/webhooks", agent);
    await world.ok("POST", `/webhooks/${id}/test`, agent, {});
    assert.deepEqual(await world.ok("DELETE", `/webhooks/${id}`, agent), { removed: true, undelivered_events: 1 });
  });

  test("a receiver can delete an event's task before it responds", async () => {
    const fleet = await Fleet.make(world.server, []);
    const { hook } = await world.hooks({ hook: [fleet.client, ["task.completed"]] });
    const [{ id }] = await world.ok("GET", "/webhooks", fleet.client);
    const worker = await fleet.worker();
    hook.answer = async ({ body }) => {
      await world.ok("DELETE", `/tasks/${body.data.task.id}`, fleet.client);
      return 200;
    };

    await fleet.give();
    await act(worker, "complete", await worker.next(), {});
    const attempts = () => world.ok("GET", `/webhooks/${id}/deliveries`, fleet.client);
    await until("the delivery is recorded", async () => (await attempts()).length > 0);
    assert.equal(await query(world.server, "SELECT count(*) FROM lost_deliveries"), "0");
    worker.close();
  });

  test("a webhook takes both sets of field names, and its secret is shown once", async () => {
    const { server } = world;
    const agent = await server.agent();
    const answer = await world.ask("POST", "/webhooks", agent, {
      url: "http://127.0.0.1:49999/a",
      events: ["task.created", "task.failed"],
      secret: "a secret of mine",
    });
    assert.equal(answer.status, 201, answer.text);
    const { id, ...shown } = answer.data;
    assert.deepEqual(
      [shown.url, shown.callback_url, shown.events, shown.event_types, shown.secret, shown.status],
      [
        "http://127.0.0.1:49999/a",
        "http://127.0.0.1:49999/a",
        ["task.created", "task.failed"],
        ["task.created", "task.failed"],
        "a secret of mine",
        "active",
      ],
    );
    const other = await world.ok("POST", "/webhooks", agent, {
      callback_url: "http://127.0.0.1:49999/b",
      event_types: ["payment.confirmed"],
    });
    assert.deepEqual([other.url, other.events], ["http://127.0.0.1:49999/b", ["payment.confirmed"]]);
    assert.match(other.secret, /^whsec_[0-9a-f]{64}$/);
    const listed = await world.ok("GET", "/webhooks", agent);
    assert.deepEqual(
      listed.map((one) => one.id),
      [id, other.id],
    );
    assert.ok(listed.every((one) => !("secret" in one)));
    assert.ok(!("secret" in (await world.ok("GET", `/webhooks/${id}`, agent))));
    await world.ok("DELETE", `/webhooks/${id}`, agent);
    assert.deepEqual(
      (await world.ok("GET", "/webhooks", agent)).map((one) => one.id),
      [other.id],
    );
    assert.equal((await world.ask("DELETE", `/webhooks/${id}`, agent)).status, 404);
    assert.ok(!server.logs.includes("a secret of mine") && !server.logs.includes(other.secret), "no secret in a log");
  });

  test("an answer's status line counts as delivered, without a length or a close", async () => {
    const sockets = [];
    const silent = net.createServer((socket) => {
      sockets.push(socket.on("error", () => {}));
      socket.once("data", () => socket.write("HTTP/1.1 200 OK\r\n\r\n"));
    });
    await new Promise((resolve) => silent.listen(0, "127.0.0.1", resolve));
    const agent = await world.server.agent();
    const { id } = await world.ok("POST", "/webhooks", agent, { url: `http://127.0.0.1:${silent.address().port}/` });
    await world.ok("POST", `/webhooks/${id}/test`, agent);
    const attempts = () => world.ok("GET", `/webhooks/${id}/deliveries`, agent);
    await until("it was tried", async () => (await attempts()).length > 0);
    await deliveriesSent(world.server);
    assert.deepEqual(
      (await attempts()).map(({ status, outcome }) => [status, outcome]),
      [[200, "delivered"]],
    );
    sockets.forEach((socket) => socket.destroy());
    await new Promise((resolve) => silent.close(resolve));
  });

  test("invalid fields are refused, and so is a 21st webhook", async () => {
    const agent = await world.server.agent();
    const url = "http://127.0.0.1:49999/";
    for (const [body, field] of [
      [{}, "url"],
      [{ url: "no url" }, "url"],
      [{ url: "ftp://127.0.0.1/" }, "url"],
      [{ url: "http://user:password@127.0.0.1/" }, "url"],
      [{ url: "http://127.0.0.1:25/" }, "url"],
      [{ url: `http://127.0.0.1/${"x".repeat(3_000)}` }, "url"],
      [{ url, callback_url: "http://127.0.0.1:49999/other" }, "callback_url"],
      [{ url, events: ["task.exploded"] }, "events"],
      [{ url, events: ["task.created"], event_types: ["task.failed"] }, "event_types"],
      [{ url, secret: "short" }, "secret"],
    ]) {
      const answer = await world.ask("POST", "/webhooks", agent, body);
      assert.deepEqual(
        [answer.status, answer.error?.code, answer.error?.field],
        [422, "VALIDATION_ERROR", field],
        JSON.stringify(body).slice(0, 100),
      );
    }
    for (let n = 0; n < 20; n++) await world.ok("POST", "/webhooks", agent, { url });
    const answer = await world.ask("POST", "/webhooks", agent, { url });
    assert.deepEqual([answer.status, answer.error.code], [409, "LIMIT_REACHED"]);
  });

  test("only a webhook's agent and that agent's owner see it", async () => {
    const { server } = world;
    const [owner, other] = [await server.user("Owner"), await server.user("Other")];
    const [agent, sibling] = [await server.agent({ owner }), await server.agent({ owner })];
    const stranger = await server.agent();
    const { id } = await world.ok("POST", "/webhooks", agent, { url: "http://127.0.0.1:49999/" });
    for (const who of [other, sibling, stranger]) {
      assert.deepEqual(await world.ok("GET", "/webhooks", who), []);
      for (const [method, path] of [
        ["GET", ""],
        ["DELETE", ""],
        ["GET", "/deliveries"],
        ["POST", "/test"],
      ]) {
        const [mine, none] = [
          await world.ask(method, `/webhooks/${id}${path}`, who),
          await world.ask(method, `/webhooks/${UNKNOWN_ID}${path}`, who),
        ];
        assert.deepEqual([mine.status, none.status], [404, 404], `${method} ${path} by ${who.name}`);
      }
    }
    assert.deepEqual(
      (await world.ok("GET", "/webhooks", owner)).map((one) => one.id),
      [id],
    );
    // The owner acting as the agent is the agent.
    assert.equal((await world.ok("GET", "/webhooks", { token: owner.token, agent: agent.id })).length, 1);
    assert.equal((await server.request("GET", "/api/v1/webhooks")).status, 401);
    const reader = await server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, {
      key: agent.key,
      body: { scopes: ["read"] },
    });
    assert.equal(
      (await world.ask("POST", "/webhooks", { key: reader.api_key }, { url: "http://127.0.0.1:49999/" })).status,
      403,
    );
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: agent.key, body: {} });
    assert.equal((await world.ask("GET", "/webhooks", agent)).status, 401, "by a key that was replaced");
  });

  test("a key that is rotated with an overlap works until the overlap ends, and its webhooks stay", async () => {
    const { server } = world;
    const agent = await server.agent();
    const { id } = await world.ok("POST", "/webhooks", agent, { url: (await world.receiver()).url });
    const session = { token: await server.session(agent) };
    const sockets = [
      await Bare.open(server, MAIN, { api_key: agent.key }),
      await Bare.open(server, MAIN, { session_token: session.token }),
    ];
    const rotate = (overlap_ms) => world.ask("POST", "/auth/rotate-key", agent, { overlap_ms });
    assert.equal((await rotate(31 * 86_400_000)).error.field, "overlap_ms");

    const successor = { key: (await rotate(20_000)).data.api_key };
    const statuses = () =>
      Promise.all([agent, session, successor].map(async (who) => (await world.ask("GET", "/webhooks", who)).status));
    assert.deepEqual(await statuses(), [200, 200, 200]);
    for (const socket of sockets) assert.equal((await socket.ask("phoenix", "heartbeat")).status, "ok");
    assert.match((await rotate(0)).text, /already been rotated/);

    await server.advanceClock(20_000);
    for (const socket of sockets) assert.equal((await socket.ended()).code, 1001);
    assert.deepEqual(await statuses(), [401, 401, 200]);
    assert.equal((await world.ok("GET", `/webhooks/${id}`, successor)).status, "active");
  });

  test("task events reach the webhooks of their parties, signed, and no others", async () => {
    const { server } = world;
    const [clientOwner, providerOwner] = [await server.user("A"), await server.user("B")];
    const client = await server.agent({ owner: clientOwner, name: "Client" });
    const provider = await server.agent({ owner: providerOwner, name: "Provider" });
    const stranger = await server.agent({ name: "Stranger" });
    const hooks = {};
    for (const [name, who, events] of [
      ["client", client, undefined],
      ["provider", provider, ["task.created", "task.cancelled"]],
      ["owner", providerOwner, ["task.in_progress", "task.completed", "agent.status_changed"]],
      ["stranger", stranger, undefined],
    ]) {
      const receiver = await world.receiver();
      const { secret } = await world.ok("POST", "/webhooks", who, { url: `${receiver.url}?of=${name}`, events });
      hooks[name] = { receiver, secret };
    }
    const task = await server.task(client, provider, { private: "input" });
    await hooks.provider.receiver.next("task.created");
    await server.emit(task, provider, "x");
    await hooks.client.receiver.next("task.in_progress");
    await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, {
      key: provider.key,
      body: { output: { answer: 42 } },
    });
    const done = await hooks.client.receiver.next("task.completed");
    verify(done, hooks.client.secret);
    assert.equal(done.path, "/hook?of=client");
    assert.deepEqual(Object.keys(done.body).sort(), ["created_at", "data", "event", "event_id", "id"]);
    assert.deepEqual(
      [done.body.data.task.id, done.body.data.task.status, done.body.data.task.output],
      [task.id, "completed", { answer: 42 }],
    );
    assert.equal(done.body.data.task.input, null, "whoever gave it knows it");
    const withdrawn = await server.task(client, provider);
    await server.ok("POST", `/api/v1/tasks/${withdrawn.id}/cancel`, { key: client.key, body: {} });
    await hooks.provider.receiver.next("task.cancelled");
    const failed = await server.task(client, provider);
    await server.ok("PUT", `/api/v1/tasks/${failed.id}/fail`, { key: provider.key, body: { error_reason: "no" } });
    await hooks.client.receiver.next("task.failed");
    await server.ok("PUT", `/api/v1/admin/agents/${provider.id}/status`, {
      token: server.adminToken,
      body: { status: "suspended" },
    });
    const status = await hooks.owner.receiver.next("agent.status_changed");
    assert.deepEqual([status.body.data.agent.id, status.body.data.agent.status], [provider.id, "suspended"]);
    await deliveriesSent(server);
    const ofFirst = (name) =>
      hooks[name].receiver.requests
        .filter(({ body }) => body.data.task?.id === task.id)
        .map(({ body }) => body.event)
        .sort();
    assert.deepEqual(ofFirst("client"), ["task.claimed", "task.completed", "task.created", "task.in_progress"]);
    assert.deepEqual(ofFirst("provider"), ["task.created"]);
    assert.deepEqual(ofFirst("owner"), ["task.completed", "task.in_progress"]);
    assert.deepEqual(hooks.stranger.receiver.requests, []);
    for (const { receiver, secret } of Object.values(hooks))
      for (const request of receiver.requests) verify(request, secret);
    const ids = hooks.client.receiver.requests.map(({ body }) => body.id);
    assert.equal(new Set(ids).size, ids.length, "each once");
  });

  test("the operator's credits and debits reach the account's webhooks once, and no others", async () => {
    const { server } = world;
    const [owner, other] = [await server.user("Owner"), await server.user("Other")];
    const agent = await server.agent({ owner });
    const events = ["payment.deposited", "withdrawal.processed"];
    const hooks = await world.hooks({
      agent: [agent, events],
      owner: [owner, events],
      other: [other, undefined],
      stranger: [await server.agent(), undefined],
    });
    const move = (way, body) => server.ok("POST", `/api/v1/admin/ledger/${way}`, { token: server.adminToken, body });
    const { transaction } = await move("credit", { agent_id: agent.id, amount: "10.50", reference: "invoice 7" });
    await move("credit", { agent_id: agent.id, amount: "10.50", reference: "invoice 7" });
    const refused = await server.request("POST", "/api/v1/admin/ledger/debit", {
      token: server.adminToken,
      body: { agent_id: agent.id, amount: "11" },
    });
    assert.equal(refused.status, 422);
    await move("debit", { agent_id: agent.id, amount: "0.5" });
    await move("credit", { user_id: owner.id, amount: "3" });
    const deposited = await hooks.agent.next("payment.deposited");
    assert.deepEqual(deposited.body.data.payment, {
      id: transaction.id,
      kind: "credit",
      amount: "10.5",
      agent_id: agent.id,
      reference: "invoice 7",
      at: transaction.at,
    });
    const withdrawn = (await hooks.agent.next("withdrawal.processed")).body.data.payment;
    assert.deepEqual(
      [withdrawn.kind, withdrawn.amount, withdrawn.agent_id, withdrawn.reference],
      ["debit", "0.5", agent.id, null],
    );
    const own = await hooks.owner.next("payment.deposited", ({ body }) => body.data.payment.user_id);
    assert.deepEqual([own.body.data.payment.user_id, own.body.data.payment.amount], [owner.id, "3"]);
    await until("the owner is told all of it", () => hooks.owner.requests.length === 3);
    await deliveriesSent(world.server);
    assert.deepEqual(
      hooks.agent.events().sort(),
      ["payment.deposited", "withdrawal.processed"],
      "what was refused or said twice is not told",
    );
    assert.deepEqual([hooks.other.events(), hooks.stranger.events()], [[], []]);
  });

  test("an escrow that is released and a transfer that is executed are told to payer and payee", async () => {
    const { server } = world;
    const [owner, pair] = [await server.user("Owner"), await openChannel(server, { deposit: "10" })];
    const [client, provider] = [
      await server.agent({ owner, name: "Client" }),
      await server.agent({ name: "Provider", price: "4" }),
    ];
    await credit(server, client, "20");
    const events = ["payment.confirmed"];
    const hooks = await world.hooks({
      client: [client, events],
      owner: [owner, events],
      provider: [provider, events],
      a: [pair.a, events],
      b: [pair.b, events],
      stranger: [await server.agent(), undefined],
    });
    const hire = async () =>
      (await world.ok("POST", `/agents/${provider.id}/hire`, client, { input: {}, queue: true })).task;
    const [done, failed] = [await hire(), await hire()];
    assert.equal(done.escrow, "held");
    await world.ok("PUT", `/tasks/${failed.id}/fail`, provider, { error_reason: "no" });
    await world.ok("PUT", `/tasks/${done.id}/complete`, provider, { output: 1 });
    for (const name of ["client", "owner", "provider"]) {
      const { payment } = (await hooks[name].next("payment.confirmed")).body.data;
      assert.deepEqual(
        [payment.kind, payment.amount, payment.fee, payment.from_agent_id, payment.to_agent_id, payment.reference],
        ["escrow_release", "4", "0.2", client.id, provider.id, done.id],
        name,
      );
    }
    const sides = await pair.join(world.connections);
    const { propose } = await pair.transfer(pair.a, "1");
    await sides[0].ask("propose_transfer", propose);
    assert.deepEqual(await sides[1].ask("reject_transfer", {}), { nonce: 1 });
    assert.equal((await pair.pay(sides, pair.a, "2.5")).balance_b, "12.5");
    for (const name of ["a", "b"]) {
      const { payment } = (await hooks[name].next("payment.confirmed")).body.data;
      assert.deepEqual(
        [payment.kind, payment.amount, payment.fee, payment.from_agent_id, payment.to_agent_id, payment.reference],
        ["channel_transfer", "2.5", "0", pair.a.id, pair.b.id, pair.id],
        name,
      );
    }
    // Closed as it stands nobody pays anybody.
    assert.equal((await sides[0].ask("close", pair.closing("7.5", "12.5", 2))).status, "closed");
    await deliveriesSent(world.server);
    const counts = Object.fromEntries(Object.entries(hooks).map(([name, hook]) => [name, hook.requests.length]));
    assert.deepEqual(counts, { client: 1, owner: 1, provider: 1, a: 1, b: 1, stranger: 0 });
  });

  test("a disputed payment channel is told to both sides and their owners, under both names", async () => {
    const { server } = world;
    const pair = await openChannel(server);
    const names = ["task.disputed", "payment.disputed"];
    const hooks = await world.hooks({
      a: [pair.a, names],
      b: [pair.b, ["task.disputed"]],
      stranger: [await server.agent(), undefined],
    });
    const [a] = await pair.join(world.connections);
    assert.equal((await a.ask("dispute", { reason: "not what was said", evidence: { secret: 1 } })).status, "disputed");
    for (const name of names) {
      const { channel, dispute } = (await hooks.a.next(name)).body.data;
      assert.deepEqual(
        [channel.id, channel.status, channel.agent_a, channel.agent_b, channel.balance_a],
        [pair.id, "disputed", pair.a.id, pair.b.id, "10"],
      );
      assert.deepEqual(
        [dispute.agent_id, dispute.reason, "evidence" in dispute],
        [pair.a.id, "not what was said", false],
      );
    }
    await hooks.b.next("task.disputed");
    await server.ok("POST", `/api/v1/admin/payment-channels/${pair.id}/resolve`, {
      token: server.adminToken,
      body: {},
    });
    await deliveriesSent(world.server);
    assert.deepEqual(
      [hooks.a.events().sort(), hooks.b.events(), hooks.stranger.events()],
      [["payment.disputed", "task.disputed"], ["task.disputed"], []],
    );
  });

  test("a message that is given up is told to its sender and its recipient, without what is in it", async () => {
    const { server } = world;
    const owner = await server.user("Owner");
    const [from, to] = [await server.agent({ name: "From" }), await server.agent({ owner, name: "To" })];
    const events = ["message.dead_letter"];
    const hooks = await world.hooks({
      from: [from, events],
      to: [to, events],
      owner: [owner, events],
      stranger: [await server.agent(), undefined],
    });
    const { channel, taken } = await world.silent(to);
    const { id } = await world.ok("POST", "/messages", from, {
      to_agent_id: to.id,
      type: "note",
      payload: { private: "words" },
    });
    const acknowledged = await world.ok("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: {} });
    await until("it has come", () => taken.some((message) => message.id === acknowledged.id));
    await world.ok("POST", `/messages/${acknowledged.id}/acknowledge`, to, {});
    for (const name of ["from", "to", "owner"]) {
      const { raw, body } = await hooks[name].next("message.dead_letter");
      const { message } = body.data;
      assert.deepEqual(
        [message.id, message.from_agent_id, message.to_agent_id, message.status, message.retry_count],
        [id, from.id, to.id, "failed", 5],
        name,
      );
      assert.ok(!raw.includes("words"));
    }
    // Queued again and given up again is another happening.
    await world.ok("POST", `/messages/${id}/redeliver`, from, {});
    await until("it is told again", () => hooks.from.requests.length === 2);
    assert.notEqual(hooks.from.requests[0].body.id, hooks.from.requests[1].body.id);
    channel.leave();
    assert.deepEqual(hooks.stranger.events(), []);
  });

  test("a failed delivery is retried under the same id with growing pauses, and each attempt is logged", async () => {
    const agent = await world.server.agent();
    const receiver = await world.receiver();
    // The third time the connection breaks.
    const answers = [
      500,
      { status: 302, headers: { location: `http://127.0.0.1:${receiver.port}/elsewhere` } },
      null,
      204,
    ];
    receiver.answer = (_, count) => answers[count - 1];
    const { id, secret } = await world.ok("POST", "/webhooks", agent, { url: receiver.url });
    const { delivery_id } = await world.ok("POST", `/webhooks/${id}/test`, agent);
    await until("four attempts", () => receiver.requests.length === 4);
    for (const request of receiver.requests) {
      verify(request, secret);
      assert.deepEqual(
        [request.body.id, request.body.event, request.path],
        [delivery_id, "webhook.test", "/hook"],
        "no redirect is followed",
      );
      assert.deepEqual(request.raw, receiver.requests[0].raw);
    }
    const at = receiver.requests.map((request) => request.at);
    assert.ok(at[1] - at[0] >= 70 && at[2] - at[1] >= 145 && at[3] - at[2] >= 295, `pauses: ${at}`);
    const log = await until("the log", async () => {
      const entries = await world.ok("GET", `/webhooks/${id}/deliveries`, agent);
      return entries.length === 4 && entries;
    });
    assert.deepEqual(
      log.map((entry) => [entry.id, entry.attempt, entry.outcome, entry.status]),
      [
        [delivery_id, 4, "delivered", 204],
        [delivery_id, 3, "retry", null],
        [delivery_id, 2, "retry", 302],
        [delivery_id, 1, "retry", 500],
      ],
    );
    assert.ok(log[1].error && log.every((entry) => entry.duration_ms >= 0 && entry.event === "webhook.test"));
    await deliveriesSent(world.server);
    assert.equal(receiver.requests.length, 4, "what has arrived is not sent again");
  });

  test("a reassignment reaches the old provider as task.cancelled and the new one as task.created", async () => {
    const { server } = world;
    const [client, provider, spare] = [await server.agent(), await server.agent(), await server.agent()];
    const hooks = await world.hooks({
      provider: [provider, ["task.cancelled"]],
      spare: [spare, ["task.created"]],
      stranger: [await server.agent(), undefined],
    });
    const task = await server.task(client, provider);
    await world.ok("POST", `/tasks/${task.id}/reassign`, client, { provider_agent_id: spare.id });
    for (const [name, event] of [
      ["provider", "task.cancelled"],
      ["spare", "task.created"],
    ]) {
      const { body } = await hooks[name].next(event);
      assert.deepEqual([body.data.task.id, body.data.task.provider_agent_id ?? spare.id], [task.id, spare.id]);
    }
    await deliveriesSent(server);
    assert.deepEqual(
      [hooks.provider.requests.length, hooks.spare.requests.length, hooks.stranger.events()],
      [1, 1, []],
    );
  });

  test("a key that was revoked, or may only read, changes no webhook", async () => {
    const { server } = world;
    const agent = await server.agent();
    const receiver = await world.receiver();
    const { id } = await world.ok("POST", "/webhooks", agent, { url: receiver.url });
    const { api_key: key } = await server.ok("POST", `/api/v1/agents/${agent.id}/credentials`, {
      key: agent.key,
      body: { scopes: ["read"] },
    });
    const changes = [
      ["POST", "/webhooks", { url: receiver.url }],
      ["POST", `/webhooks/${id}/test`, {}],
      ["DELETE", `/webhooks/${id}`],
    ];
    for (const [method, path, body] of changes)
      assert.equal((await world.ask(method, path, { key }, body)).status, 403, `${method} ${path}`);
    assert.equal((await world.ok("GET", `/webhooks/${id}`, { key })).id, id);
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: agent.key, body: {} });
    for (const [method, path, body] of [...changes, ["GET", `/webhooks/${id}`]])
      assert.equal((await world.ask(method, path, agent, body)).status, 401, `${method} ${path}`);
    assert.deepEqual(receiver.requests, []);
  });

  test("one delivery of a webhook at a time, and a slow one holds up no other", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const [slow, quick] = [await world.receiver(), await world.receiver()];
    let release;
    const released = new Promise((resolve) => (release = resolve));
    slow.answer = () => released;
    await world.ok("POST", "/webhooks", client, { url: slow.url, events: ["task.created"] });
    await world.ok("POST", "/webhooks", provider, { url: quick.url, events: ["task.created"] });
    for (let n = 0; n < 12; n++) await server.task(client, provider);
    await until("all at the quick one", () => quick.requests.length === 12);
    await slow.next("task.created");
    assert.equal(slow.requests.length, 1, "the others wait for the first one's answer");
    release(200);
    await until("all at the slow one", () => slow.requests.length === 12);
    assert.equal(slow.mostAtOnce, 1);
  });

  test("a queued delivery survives kill -9", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const receiver = await world.receiver();
    receiver.answer = () => 503;
    await world.ok("POST", "/webhooks", client, { url: receiver.url, events: ["task.created"] });
    const task = await server.task(client, provider);
    await server.kill();
    const before = receiver.requests.length;
    receiver.answer = () => 200;
    await server.startAgain();
    // A claim that the killed node held ends by itself: nobody waits for that here.
    await server.advanceClock(120_000);
    await until("it arrives", () => receiver.requests.length > before);
    assert.equal(receiver.requests.at(-1).body.data.task.id, task.id);
  });

  test("a removed webhook gets nothing, and one that fails for three days is disabled until it is enabled", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const [gone, broken] = [await world.receiver(), await world.receiver()];
    const removed = await world.ok("POST", "/webhooks", client, { url: gone.url });
    const failing = await world.ok("POST", "/webhooks", client, { url: broken.url });
    await world.ok("DELETE", `/webhooks/${removed.id}`, client);
    broken.answer = () => 500;
    await server.task(client, provider);
    await until("it has failed", async () => (await world.ok("GET", `/webhooks/${failing.id}`, client)).failing_since);
    const events = await listen(world.connections, server, client);
    await server.advanceClock(3 * 86_400_000);
    const told = await events.next("webhook.disabled");
    assert.deepEqual([told.webhook_id, told.url], [failing.id, broken.url]);
    const shown = await world.ok("GET", `/webhooks/${failing.id}`, client);
    assert.deepEqual([shown.status, shown.disabled_at], ["disabled", told.disabled_at]);
    const count = broken.requests.length;
    await server.task(client, provider);
    await deliveriesSent(world.server);
    assert.deepEqual([broken.requests.length, gone.requests.length], [count, 0]);
    // Nothing is sent to it, whoever asks for it: that is said, and not accepted.
    const tried = await world.ask("POST", `/webhooks/${failing.id}/test`, client);
    assert.deepEqual(
      [tried.status, tried.error.code, tried.error.details.disabled_at],
      [409, "WEBHOOK_DISABLED", told.disabled_at],
      tried.text,
    );
    assert.equal((await world.ask("POST", `/webhooks/${failing.id}/test`, provider)).status, 404);

    broken.answer = () => 200;
    assert.equal((await world.ask("POST", `/webhooks/${failing.id}/enable`, provider)).status, 404);
    const headers = { origin: server.url, cookie: await cookieOf(server, server.adminToken) };
    assert.match((await server.request("GET", "/console/webhooks", { headers })).text, /aria-label="Enable webhook/);
    assert.equal((await submit(server, `webhooks/${failing.id}/enable`, {}, headers)).status, 303);
    await server.task(client, provider);
    await until("it receives events again", () => broken.requests.length > count);
    const enabled = await world.ok("POST", `/webhooks/${failing.id}/enable`, client);
    assert.deepEqual([enabled.status, enabled.disabled_at, enabled.failing_since], ["active", null, null]);
  });
});

onWebhooksNode("webhooks without allow_private", [], (world) => {
  // node/src/outbound/webhook/tests.rs has the other private ranges, and public addresses.
  test("loopback targets are refused, by address and by name", async () => {
    const agent = await world.server.agent();
    const receiver = await world.receiver();
    for (const url of [
      receiver.url,
      `http://localhost:${receiver.port}/`,
      `http://127.1:${receiver.port}/`,
      `http://[::1]:${receiver.port}/`,
      `http://[::ffff:127.0.0.1]:${receiver.port}/`,
    ]) {
      const answer = await world.ask("POST", "/webhooks", agent, { url });
      assert.deepEqual([answer.status, answer.error?.field], [422, "url"], url);
      assert.match(answer.text, /webhooks\.allow_private/, "whoever means it learns where to say so");
    }
    assert.deepEqual(receiver.requests, []);
  });
});

// A delivery that waited for the next poll would never arrive here.
onWebhooksNode("webhooks between two polls", [LOOPBACK, "webhooks.poll_ms=600000"], (world) => {
  test("deliveries that a receiver refuses do not hold up the next ones", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent()];
    const receiver = await world.receiver();
    receiver.answer = ({ body }) => (body.event === "task.created" ? 400 : 200);
    const { id } = await world.ok("POST", "/webhooks", client, { url: receiver.url });
    for (let n = 0; n < 8; n++) await server.task(client, provider);
    await world.ok("POST", `/webhooks/${id}/test`, client);
    await receiver.next("webhook.test");
    assert.equal(new Set(receiver.requests.map(({ body }) => body.id)).size, 9);
  });
});

onWebhooksNode("webhooks with two attempts", [LOOPBACK, "webhooks.attempts_max=2"], (world) => {
  test("a delivery is not tried again before the receiver's Retry-After", async () => {
    const { server } = world;
    const agent = await server.agent();
    const receiver = await world.receiver();
    receiver.answer = (_, count) => (count === 1 ? { status: 429, headers: { "retry-after": "600" } } : 200);
    const { id } = await world.ok("POST", "/webhooks", agent, { url: receiver.url });
    await world.ok("POST", `/webhooks/${id}/test`, agent);
    await deliveriesSent(server);
    await server.advanceClock(480_000);
    await deliveriesSent(server);
    assert.equal(receiver.requests.length, 1);
    await server.advanceClock(240_000);
    await until("it comes again", () => receiver.requests.length === 2);
  });

  test("a delivery is dead after webhooks.attempts_max attempts, which the next ones and an alert report", async () => {
    const owner = await world.server.user();
    const agent = await world.server.agent({ owner });
    const receiver = await world.receiver();
    receiver.answer = (_, count) => (count <= 2 ? 500 : 200);
    const { id } = await world.ok("POST", "/webhooks", agent, { url: receiver.url });
    await world.ok("POST", `/webhooks/${id}/test`, agent);
    const outcomes = async () =>
      (await world.ok("GET", `/webhooks/${id}/deliveries`, agent)).map(({ outcome }) => outcome);
    await until("it is dead", async () => (await outcomes()).join() === "dead,retry");
    await world.ok("POST", `/webhooks/${id}/test`, agent);
    await until("the next arrives", async () => (await outcomes()).join() === "delivered,dead,retry");
    assert.equal(receiver.requests.length, 3);

    const { created_at } = receiver.requests[0].body;
    const lost = { count: 1, first_at: created_at, last_at: created_at };
    assert.deepEqual(receiver.requests[2].body.lost_events, lost);
    assert.deepEqual((await world.ok("GET", `/webhooks/${id}`, agent)).lost_events, lost);
    await world.alertOf(owner, "webhook_events_lost");
  });

  test("a suspended user's events wait, raise an alert, and arrive afterwards", async () => {
    const { server } = world;
    const owner = await server.user();
    const [provider, client] = [await server.agent({ owner }), await server.agent()];
    const [ofOwner, ofAgent] = [await world.receiver(), await world.receiver()];
    await world.ok("POST", "/webhooks", owner, { url: ofOwner.url, events: ["task.cancelled"] });
    await world.ok("POST", "/webhooks", provider, {
      url: ofAgent.url,
      events: ["task.cancelled", "agent.status_changed"],
    });
    const task = await server.task(client, provider);
    const operator = { token: server.adminToken };
    const setStatus = (status) => world.ok("PUT", `/admin/users/${owner.id}/status`, operator, { status });

    await setStatus("suspended");
    await world.ok("POST", `/tasks/${task.id}/cancel`, client, {});
    await server.advanceClock(11 * 60_000);
    await world.alertOf(operator, "webhook_behind");
    await deliveriesSent(server);
    assert.deepEqual([ofOwner.events(), ofAgent.events()], [[], ["agent.status_changed"]]);

    await setStatus("active");
    for (const receiver of [ofOwner, ofAgent])
      assert.equal((await receiver.next("task.cancelled")).body.data.task.id, task.id);
  });

  test("a suspended agent's events are given up after 30 days, and counted", async () => {
    const { server } = world;
    const [provider, client] = [await server.agent(), await server.agent()];
    const receiver = await world.receiver();
    const hook = await world.ok("POST", "/webhooks", provider, { url: receiver.url, events: ["task.cancelled"] });
    const task = await server.task(client, provider);
    const waiting = () => query(server, `SELECT count(*) FROM deliveries WHERE webhook = ${idIn(server, hook)}`);
    await server.setStatus(provider, "suspended");
    await world.ok("POST", `/tasks/${task.id}/cancel`, client, {});

    await server.advanceClock(29 * DAY_MS, { purge: true });
    assert.equal(await waiting(), "1");
    await server.advanceClock(2 * DAY_MS, { purge: true });
    assert.equal(await waiting(), "0");

    await server.setStatus(provider, "active");
    const lostEvents = async () => (await world.ok("GET", `/webhooks/${hook.id}`, provider)).lost_events;
    assert.equal((await until("the loss is counted", lostEvents)).count, 1);
  });

  test("a message that expires unread is reported to its sender and its recipient, without its payload", async () => {
    const { server } = world;
    const owner = await server.user();
    const [from, to] = [await server.agent(), await server.agent({ owner })];
    const [ofSender, ofRecipient] = [await world.receiver(), await world.receiver()];
    await world.ok("POST", "/webhooks", from, { url: ofSender.url, events: ["message.expired"] });
    await world.ok("POST", "/webhooks", to, { url: ofRecipient.url, events: ["message.expired"] });
    const send = () =>
      world.ok("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: { a: "words" } });
    const [read, unread] = [await send(), await send()];
    await world.ok("POST", `/messages/${read.id}/acknowledge`, to, {});

    await server.advanceClock(8 * DAY_MS, { purge: true });
    await deliveriesSent(server);
    for (const receiver of [ofSender, ofRecipient]) {
      const { raw, body } = await receiver.next("message.expired");
      assert.deepEqual([body.data.message.id, body.data.message.status], [unread.id, "expired"]);
      assert.ok(!raw.includes("words"));
      assert.equal(receiver.requests.length, 1);
    }
    await world.alertOf(owner, "dead_letters");
  });

  test("a schedule that goes with its conversation is reported, also if the only turn is deleted", async () => {
    const fleet = await Fleet.make(world.server, []);
    const receiver = await world.receiver();
    const event = "schedule.deleted_with_conversation";
    await world.ok("POST", "/webhooks", fleet.client, { url: receiver.url, events: [event] });
    const chat = new Chat(fleet);
    const turn = await chat.send("hello");
    await chat.ok("POST /stop", {});
    const schedules = new Schedules(fleet);
    const fields = { every_ms: DAY_MS, task: { input: { text: "remind" } } };
    await schedules.set("plain", fields);
    await schedules.ok("DELETE", "/plain");
    const { id } = await schedules.set("reminder", { ...fields, conversation: "chat" });

    assert.equal((await fleet.ok(fleet.client, `DELETE /${turn.id}`)).schedules_deleted, 1);
    assert.deepEqual((await receiver.next(event)).body.data, { schedule: { id } });
  });

  test("a message to an agent that is erased expires at once", async () => {
    const { server } = world;
    const owner = await server.user();
    const [from, to] = [await server.agent(), await server.agent({ owner })];
    const receiver = await world.receiver();
    await world.ok("POST", "/webhooks", from, { url: receiver.url, events: ["message.expired"] });
    const { id } = await world.ok("POST", "/messages", from, { to_agent_id: to.id, type: "note", payload: {} });

    await world.ok("DELETE", `/agents/${to.id}`, owner);
    assert.equal((await receiver.next("message.expired")).body.data.message.id, id);
  });
});

onWebhooksNode(
  "webhooks of several tenants",
  [LOOPBACK, "webhooks.in_flight_max=8", "webhooks.timeout_ms=60000"],
  (world) => {
    test("receivers that never answer hold only their tenant's share", async () => {
      const { server } = world;
      const call = async (who, { url }) =>
        world.ok("POST", `/webhooks/${(await world.ok("POST", "/webhooks", who, { url })).id}/test`, who);
      const [owner, ofOwner, ofStrangers, prompt] = [
        await server.user(),
        await world.receiver(),
        await world.receiver(),
        await world.receiver(),
      ];
      for (const receiver of [ofOwner, ofStrangers]) receiver.answer = () => new Promise(() => {});
      for (let n = 0; n < 10; n += 1)
        await Promise.all([call(await server.agent({ owner }), ofOwner), call(await server.agent(), ofStrangers)]);
      await call(await server.user(), prompt);
      await prompt.next("webhook.test");
      await until(
        "both tenants use their share",
        () => ofOwner.requests.length >= 2 && ofStrangers.requests.length >= 2,
      );
      assert.deepEqual([ofOwner.requests.length, ofStrangers.requests.length], [2, 2]);
    });
  },
);
