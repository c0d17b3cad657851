// Tickets: how a browser's `EventSource`, which cannot set a header, reads a task's event stream.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { EventSource } from "eventsource";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { complete, ROOMY } from "../harness/streams.mjs";
import { events, look, make } from "./lib/tickets.mjs";

/** An `EventSource` as browsers have it: with an address, and nothing else. */
function watch(url) {
  const source = new EventSource(url);
  const reader = { source, text: "", ends: 0 };
  source.addEventListener("stream.chunk", ({ data }) => (reader.text += JSON.parse(data).content));
  source.addEventListener("stream.done", () => reader.ends++);
  return reader;
}

describe("tickets", () => {
  let server;
  before(async () => (server = await Server.start({ set: [...ROOMY, "limits.stream_tickets_per_owner_max=4"] })));
  after(() => server?.end());

  test("an EventSource reads by a ticket, over a restart, to the end of the task", async () => {
    const { client, provider, task } = await cast(server);
    const made = await make(server, { key: client.key }, task);
    assert.deepEqual([made.status, Object.keys(made.data)], [201, ["ticket"]]);
    const reader = watch(`${server.url}/api/v1/tasks/${task.id}/stream?ticket=${made.data.ticket}`);
    try {
      await server.emit(task, provider, "one ");
      await until("the first chunk", () => reader.text === "one ");
      await server.kill();
      await server.startAgain();
      await server.emit(task, provider, "two");
      await until("the second", () => reader.text === "one two");
      await complete(server, provider, task);
      await until("it is closed for good", () => reader.source.readyState === EventSource.CLOSED);
      assert.deepEqual([reader.text, reader.ends], ["one two", 1]);
      assert.equal(await look(server, task, made.data.ticket), 401, "nobody begins anew with it");
      assert.equal(
        await look(server, task, made.data.ticket, { "last-event-id": "1" }),
        200,
        "who was there may hear the end",
      );
    } finally {
      reader.source.close();
    }
  });

  test("a ticket is good for one task's stream and nothing else, and as long as its maker's credential", async () => {
    const { user, client, provider, task } = await cast(server);
    const other = await server.task(client, provider);
    const { ticket } = (await make(server, { key: client.key }, task)).data;
    assert.equal(await look(server, other, ticket), 401);
    assert.equal((await server.request("GET", `/api/v1/tasks/${task.id}?ticket=${ticket}`)).status, 401);
    assert.equal((await server.request("GET", `/api/v1/tasks/${task.id}/stream`, { key: ticket })).status, 401);
    assert.equal(
      (await server.request("POST", `/api/v1/tasks/${task.id}/stream-tickets?ticket=${ticket}`)).status,
      401,
    );
    for (const name of ["ticket", "api_key", "token", "access_token"]) {
      assert.equal(
        (await server.request("GET", `/api/v1/tasks/${task.id}/stream?${name}=${client.key}`, { headers: events }))
          .status,
        401,
        name,
      );
    }
    assert.equal(await look(server, task, ticket), 200);
    const byUser = (await make(server, { token: user.token, agent: client.id }, task)).data.ticket;
    assert.equal(await look(server, task, byUser), 200);
    await server.ok("POST", "/api/v1/auth/rotate-key", { key: client.key, body: {} });
    assert.equal(await look(server, task, ticket), 401);
    assert.equal(await look(server, task, byUser), 200, "the user's token has not ended");
  });

  test("only who may read the stream makes a ticket for it", async () => {
    const { user, client, provider, task } = await cast(server);
    const stranger = await server.agent();
    for (const [who, id, status] of [
      [stranger, task.id, 404],
      [client, UNKNOWN_ID, 404],
      [{}, task.id, 401],
      [provider, task.id, 201],
    ]) {
      assert.equal((await make(server, { key: who.key }, { id })).status, status);
    }
    const keys = `/api/v1/agents/${client.id}/credentials`;
    const key = async (scopes) => (await server.ok("POST", keys, { token: user.token, body: { scopes } })).api_key;
    assert.equal(
      (await make(server, { key: await key(["connect", "read"]) }, task)).status,
      201,
      "it lets read, and nothing more",
    );
    assert.equal((await make(server, { key: await key(["read", "write"]) }, task)).status, 403);
  });

  test("beyond the limit a used ticket is dropped, and no unused one", async () => {
    const { client, task } = await cast(server);
    const tickets = [];
    for (let n = 0; n < 5; n++) {
      tickets.push((await make(server, { key: client.key }, task)).data.ticket);
      if (n === 0) assert.equal(await look(server, task, tickets[0]), 200);
    }
    const seen = [];
    for (const ticket of tickets) seen.push(await look(server, task, ticket));
    assert.deepEqual(seen, [401, 200, 200, 200, 200]);
  });

  test("an unused ticket expires after a minute, and a used one does not", async () => {
    const own = await Server.start({ set: [...ROOMY, "drills.enabled=true"] });
    try {
      const { client, task } = await cast(own);
      const [used, late] = [
        (await make(own, { key: client.key }, task)).data.ticket,
        (await make(own, { key: client.key }, task)).data.ticket,
      ];
      assert.equal(await look(own, task, used), 200);
      await own.advanceClock(61_000);
      assert.deepEqual([await look(own, task, used), await look(own, task, late)], [200, 401]);
    } finally {
      await own.end();
    }
  });
});
