// Webhooks and idempotency keys on three nodes: each thing happens once.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { deliveriesSent } from "../harness/admin.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { openChannel } from "../harness/money.mjs";
import { join } from "../harness/phoenix.mjs";
import { REPLAYED } from "../harness/rest.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { range } from "../harness/streams.mjs";
import { LOOPBACK, Receiver } from "./lib/receiver.mjs";

const world = onCluster({ balancer: false, set: [LOOPBACK, "webhooks.poll_ms=20", "limits.message_retry_ms=20"] });

const key = (name) => ({ "x-idempotency-key": name });

describe("webhooks of a cluster", () => {
  let receiver;
  before(async () => {
    receiver = await Receiver.start();
  });
  after(() => receiver.end());

  test("events of all nodes are delivered once each, and one at a time", { timeout: 240_000 }, async () => {
    receiver.answer = async () => {
      await sleep(5);
      return 200;
    };
    const [client, provider] = [await world.one.agent(), await world.two.agent()];
    await world.one.ok("POST", "/api/v1/webhooks", {
      key: client.key,
      body: { url: receiver.url, events: ["task.created"] },
    });
    const tasks = [];
    for (let n = 0; n < 10; n++) for (const node of world.nodes) tasks.push((await node.task(client, provider)).id);
    await until("all have arrived", () => receiver.requests.length >= tasks.length);
    await deliveriesSent(world.one);
    assert.deepEqual(receiver.requests.map(({ body }) => body.data.task.id).sort(), tasks.sort());
    assert.equal(receiver.mostAtOnce, 1);
  });

  test("payments, disputes and dead letters of a cluster are told once each", { timeout: 240_000 }, async () => {
    receiver.answer = () => 200;
    receiver.requests = [];
    const pair = await openChannel(world.one);
    const url = receiver.url;
    await world.two.ok("POST", "/api/v1/webhooks", {
      key: pair.b.key,
      body: { url, events: ["payment.confirmed", "payment.disputed", "message.dead_letter"] },
    });
    const sides = await pair.join(world.connections, [world.one, world.two]);
    for (const amount of ["1", "2"]) await pair.pay(sides, pair.a, amount);
    // Pushed by two nodes, given up once.
    for (const node of [world.two, world.three]) {
      const socket = await world.connections.socket(node, "/socket", pair.b.key, { heartbeatIntervalMs: 300 });
      assert.equal((await join(socket.channel(`messages:${pair.b.id}`, {}))).status, "ok");
    }
    const { id } = await world.one.ok("POST", "/api/v1/messages", {
      key: pair.a.key,
      body: { to_agent_id: pair.b.id, type: "note", payload: {} },
    });
    assert.equal((await sides[0].ask("dispute", { reason: "why" })).status, "disputed");
    await until("all have arrived", () => receiver.requests.length >= 4);
    await deliveriesSent(world.one);
    const told = receiver.requests.map(({ body }) =>
      [body.event, body.data.payment?.amount ?? body.data.channel?.id ?? body.data.message.id].join(" "),
    );
    assert.deepEqual(told.sort(), [
      `message.dead_letter ${id}`,
      "payment.confirmed 1",
      "payment.confirmed 2",
      `payment.disputed ${pair.id}`,
    ]);
  });
});

describe("idempotency keys on a cluster", () => {
  test("the same request at several nodes at once is done once", async () => {
    const { client, provider } = await world.cast(world.one);
    const count = async () =>
      (await world.two.request("GET", "/api/v1/tasks?limit=1", { key: client.key })).body.meta.pagination.total_count;
    const earlier = await count();
    const ask = (node, n) =>
      node.request("POST", "/api/v1/tasks", {
        key: client.key,
        body: { provider_agent_id: provider.id, capability: "code", input: n },
        headers: key(`n${n}`),
      });
    const rounds = sized(6, 20);
    for (const n of range(1, rounds)) {
      const answers = await Promise.all([...world.nodes, ...world.nodes].map((node) => ask(node, n)));
      const created = answers.filter(({ status, headers }) => status === 201 && !headers.get(REPLAYED));
      assert.equal(created.length, 1, `${n}`);
      const ids = new Set(answers.filter(({ status }) => status === 201).map(({ data }) => data.id));
      assert.equal(ids.size, 1);
      for (const { status, error } of answers) if (status !== 201) assert.equal(error.code, "IDEMPOTENCY_PENDING");
      for (const node of world.nodes) assert.equal((await ask(node, n)).text, created[0].text);
      assert.equal((await ask(world.three, n)).headers.get(REPLAYED), "true");
    }
    assert.equal(await count(), earlier + rounds);
    assert.equal(
      (
        await until("another body is refused elsewhere", () =>
          world.two.request("POST", "/api/v1/tasks", {
            key: client.key,
            body: { provider_agent_id: provider.id, capability: "code", input: "other" },
            headers: key("n1"),
          }),
        )
      ).status,
      422,
    );
  });
});
