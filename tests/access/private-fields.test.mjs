// Fields that one party does not see of the other, and others' records, which answer like unknown ones.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import http from "node:http";
import { after, before, describe, test } from "node:test";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { signingAgent } from "../harness/money.mjs";
import { offer } from "../harness/negotiations.mjs";
import { collect, join } from "../harness/phoenix.mjs";
import { restAt } from "../harness/rest.mjs";
import { Server, until } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

describe("private fields", () => {
  const connections = new Connections();
  let server;
  const { ask, ok } = restAt(() => server);

  before(
    async () =>
      (server = await Server.start({
        set: [...ROOMY, 'webhooks.allow_private=["127.0.0.0/8"]', "webhooks.poll_ms=50"],
      })),
  );
  after(async () => {
    await connections.close();
    await server?.end();
  });

  test("a client's max_price reaches its provider on no path", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const heard = [];
    const receiver = http.createServer(async (request, response) => {
      const parts = [];
      for await (const part of request) parts.push(part);
      heard.push([request.url, JSON.parse(Buffer.concat(parts))]);
      response.end();
    });
    await new Promise((resolve) => receiver.listen(0, "127.0.0.1", resolve));
    const listening = {};
    for (const [name, who] of Object.entries({ client, provider })) {
      await ok("POST", "/webhooks", who, {
        url: `http://127.0.0.1:${receiver.address().port}/${name}`,
        events: ["task.created"],
      });
      const socket = await connections.socket(server, "/socket", who.key);
      const channel = socket.channel(`agent:${who.id}`, {});
      listening[name] = { socket, created: collect(channel, "task.created") };
      await join(channel);
    }
    const task = await ok("POST", "/tasks", client, {
      provider_agent_id: provider.id,
      capability: "code",
      max_price: "77",
    });
    assert.equal(task.max_price, "77");
    await until("both webhooks are told", () => heard.length === 2);
    const told = Object.fromEntries(heard);
    assert.deepEqual([told["/client"].data.task.max_price, told["/provider"].data.task.max_price], ["77", null]);
    const joined = {};
    for (const [name, { socket }] of Object.entries(listening))
      joined[name] = (await join(socket.channel(`task:${task.id}`, {}))).response.task.max_price;
    assert.deepEqual(joined, { client: "77", provider: null });
    for (const path of [`/tasks/${task.id}`, "/tasks"]) {
      const seen = async (who) => [await ok("GET", path, who)].flat()[0].max_price;
      assert.deepEqual([await seen(client), await seen(provider)], ["77", null], path);
    }
    assert.equal((await ok("PUT", `/tasks/${task.id}/complete`, provider, {})).max_price, null);
    receiver.closeAllConnections();
    await new Promise((resolve) => receiver.close(resolve));
  });

  test("a user who acts as an agent sees that agent's records, singly and in lists", async () => {
    const owner = await server.user("Owner");
    const [one, two, provider] = [await server.agent({ owner }), await server.agent({ owner }), await server.agent()];
    const { task, hiring } = await ok("POST", `/agents/${provider.id}/hire`, one, { queue: true });
    const message = await ok("POST", "/messages", one, { to_agent_id: provider.id, type: "note", payload: {} });
    for (const path of [`/tasks/${task.id}`, `/hirings/${hiring.id}`, `/messages/${message.id}`]) {
      const statuses = [];
      for (const agent of [undefined, one.id, two.id])
        statuses.push((await ask("GET", path, { token: owner.token, agent })).status);
      assert.deepEqual(statuses, [200, 200, 404], path);
    }
  });

  test("others' negotiations and ids answer like unknown ones", async () => {
    const [client, provider, stranger, another] = await Promise.all(
      [1, 2, 3, 4].map(() => signingAgent(server, { credit: "10" })),
    );
    const open = (by, session_id, to = provider) =>
      ask("POST", "/negotiations", by, { to_agent_id: to.id, session_id, ...offer(session_id, by, 1, "1") });
    const session = randomUUID();
    assert.equal((await open(client, session)).status, 201);
    const [theirs, none] = [
      await ask("GET", `/negotiations/${session}`, stranger),
      await ask("GET", `/negotiations/${UNKNOWN_ID}`, stranger),
    ];
    assert.deepEqual([theirs.status, theirs.error], [404, none.error]);
    assert.equal((await open(client, session, another)).status, 409, "one's own, with another provider");
    const taken = await open(stranger, session, another);
    assert.deepEqual([taken.status, taken.error.field], [422, "session_id"]);
  });
});
