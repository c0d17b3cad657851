// The event and field names of the agents' protocol, in pushes and in answers.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { after, before, describe, test } from "node:test";
import { signingAgent } from "../harness/money.mjs";
import { offer, signing } from "../harness/negotiations.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { Server, until } from "../harness/server.mjs";
import { statements } from "../harness/signer.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

describe("names of the protocol", () => {
  let server;
  const connections = new Connections();
  before(async () => {
    server = await Server.start({ set: ROOMY });
  });
  after(async () => {
    await connections.close();
    await server?.end();
  });

  /** A joined channel with all that it hears: `heard(event)` gives its payloads. */
  async function listen(mount, topic, who) {
    const channel = (await connections.socket(server, mount, who.key)).channel(topic, {});
    const all = [];
    channel.onMessage = (event, payload) => {
      all.push([event, payload]);
      return payload;
    };
    assert.equal((await join(channel)).status, "ok", topic);
    const heard = (event) => all.filter(([name]) => name === event).map(([, payload]) => payload);
    return { channel, heard, next: (event) => until(`${event} on ${topic}`, () => heard(event)[0]) };
  }

  test("a message's status is also at the top level of the answer", async () => {
    const [from, to] = [await server.agent(), await server.agent()];
    const { id } = await server.ok("POST", "/api/v1/messages", {
      key: from.key,
      body: { to_agent_id: to.id, type: "note", payload: {} },
    });
    const { body } = await server.request("GET", `/api/v1/messages/${id}/status`, { key: from.key });
    const { status, delivered_at, acknowledged_at, retry_count } = body;
    assert.deepEqual(
      { status, delivered_at, acknowledged_at, retry_count },
      { status: "queued", delivered_at: null, acknowledged_at: null, retry_count: 0 },
    );
    assert.deepEqual([body.data.status, body.data.id], ["queued", id]);
  });

  test("an answer names the key by which a repeat is recognised, or that there is none", async () => {
    const [from, to] = [await server.agent(), await server.agent()];
    const send = (more, headers) =>
      server.ok("POST", "/api/v1/messages", {
        key: from.key,
        headers,
        body: { to_agent_id: to.id, type: "note", payload: {}, ...more },
      });
    assert.equal((await send({})).deduplicated_by, null);
    const once = { delivery_guarantee: "exactly_once", dedup_key: "b" };
    const sent = [await send(once), await send(once)];
    assert.deepEqual(
      sent.map(({ deduplicated, deduplicated_by }) => [deduplicated, deduplicated_by]),
      [
        [false, "b"],
        [true, "b"],
      ],
    );
    assert.equal((await send({}, { "idempotency-key": "c" })).deduplicated_by, "c");
  });

  test("an agent hears of a message on its own topic, and it waits all the same", async () => {
    const [from, to] = [await server.agent(), await server.agent()];
    const own = await listen("/socket/agent", `agent:${to.id}`, to);
    const body = { to_agent_id: to.id, type: "note", payload: { text: "Hi" }, delivery_guarantee: "at_most_once" };
    const { id } = await server.ok("POST", "/api/v1/messages", { key: from.key, body });
    const notice = await own.next("new_message");
    assert.deepEqual(
      [notice.id, notice.payload, notice.from_agent_id, notice.notice],
      [id, { text: "Hi" }, from.id, true],
    );
    const shown = await server.ok("GET", `/api/v1/messages/${id}`, { key: from.key });
    assert.deepEqual([shown.status, shown.retry_count, shown.delivered_at], ["queued", 0, null]);
    const mailbox = await listen("/socket", `messages:${to.id}`, to);
    const pushed = await mailbox.next("new_message");
    assert.deepEqual([pushed.id, "notice" in pushed], [id, false]);
    assert.equal(own.heard("new_message").length, 1, "once");
  });

  test("the other side hears what was pushed on a payment channel by its name", async () => {
    const [a, b] = [
      await signingAgent(server, { name: "A", credit: "100" }),
      await signingAgent(server, { name: "B", credit: "100" }),
    ];
    const { id } = await server.ok("POST", "/api/v1/payment-channels", {
      key: a.key,
      body: { counterparty_agent_id: b.id, deposit: "10", counterparty_deposit: "5" },
    });
    await server.ok("POST", `/api/v1/payment-channels/${id}/accept`, { key: b.key, body: {} });
    const [one, two] = [await listen("/socket", `payment:${id}`, a), await listen("/socket", `payment:${id}`, b)];
    const transfer = { channel: id, nonce: 1, from: a.id, to: b.id, amount: "1", a: "9", b: "6" };
    assert.equal(
      (
        await push(one.channel, "propose_transfer", {
          amount: "1",
          nonce: 1,
          signature: a.signer.sign(statements.propose(transfer)),
        })
      ).status,
      "ok",
    );
    assert.deepEqual(await two.next("propose_transfer"), await two.next("transfer_proposed"));
    assert.equal((await push(two.channel, "reject_transfer", { reason: "no" })).status, "ok");
    assert.equal((await one.next("reject_transfer")).reason, "no");
    assert.equal((await push(two.channel, "dispute", { reason: "why" })).status, "ok");
    assert.equal((await one.next("dispute")).reason, "why");
    await two.next("dispute_opened");
    assert.deepEqual(
      [one.heard("propose_transfer"), two.heard("reject_transfer"), two.heard("dispute")],
      [[], [], []],
      "who has pushed hears it under the other name alone",
    );
  });

  test("the other side hears that a negotiation was rejected by its name", async () => {
    const [client, provider] = [await signing(server, { name: "Client" }), await signing(server, { name: "Provider" })];
    const session = randomUUID();
    const { id } = await server.ok("POST", "/api/v1/negotiations", {
      key: client.key,
      body: { to_agent_id: provider.id, session_id: session, ...offer(session, client, 1, "80") },
    });
    const [one, two] = [
      await listen("/socket", `negotiation:${id}`, client),
      await listen("/socket", `negotiation:${id}`, provider),
    ];
    assert.equal((await push(two.channel, "reject", { reason: "too little" })).status, "ok");
    assert.deepEqual(await one.next("reject"), await one.next("negotiation_rejected"));
    await two.next("negotiation_rejected");
    assert.deepEqual(two.heard("reject"), []);
  });

  test("a refused push on a task's channel names the side that may push it", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const task = await server.task(client, provider);
    const [one, two] = [
      await listen("/socket", `task:${task.id}`, client),
      await listen("/socket", `task:${task.id}`, provider),
    ];
    const asked = [
      [one, "output_stream", { seq: 1, chunk: "x" }, "provider"],
      [one, "complete", { result: 1 }, "provider"],
      [two, "input_stream", { seq: 1, chunk: "x" }, "client"],
      [two, "cancel", {}, "client"],
    ];
    for (const [side, event, payload, role] of asked) {
      const { status, response } = await push(side.channel, event, payload);
      assert.deepEqual([status, response.reason, response.role], ["error", "unauthorized", role], event);
      assert.match(response.message, new RegExp(role));
    }
  });
});
