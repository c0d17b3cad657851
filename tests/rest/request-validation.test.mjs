// Filters, numbers, refusals and defaults of requests.

import assert from "node:assert/strict";
import { test } from "node:test";
import { modern, said } from "../harness/mcp.mjs";
import { credit } from "../harness/money.mjs";
import { onNode } from "../harness/node.mjs";
import { document } from "../harness/openapi.mjs";
import { Fleet } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { cast } from "../harness/server.mjs";

onNode("requests", [], (world) => {
  test("a list is filtered by any field of its records", async () => {
    const { user, client, provider } = await cast(world.server);
    await credit(world.server, client, "3");
    const give = (more) =>
      world.ok("POST", "/tasks", client, { provider_agent_id: provider.id, capability: "code", ...more });
    const [bob, priced] = [await give({ external_client: "bob" }), await give({ price: "3" })];
    const second = await world.server.agent({ owner: user, name: "Second" });
    const cases = [
      ["/tasks?external_client=bob", bob],
      ["/tasks?price=3", priced],
      [`/tasks?id=${bob.id}`, bob],
      ["/agents?name=Second", second],
    ];
    cases.push(
      [`/tasks?id=${bob.id.toUpperCase()}`, bob],
      ["/tasks?price=3.0", priced],
      ["/agents?name=Second&name=Third", second],
    );
    for (const [path, wanted] of cases) {
      const { data, body } = await world.ask("GET", path, user);
      assert.deepEqual([data.map(({ id }) => id), body.meta.pagination.total_count], [[wanted.id], 1], path);
    }
    const { body: firstPage } = await world.ask("GET", "/agents?name=Second&limit=1", user);
    assert.equal(firstPage.meta.pagination.total_is_upper_bound, true);
    const listed = await modern(world.server, provider, "tools/call", {
      name: "list_my_tasks",
      arguments: { external_client: "bob" },
    });
    assert.deepEqual(
      said(listed.message).tasks.map(({ id }) => id),
      [bob.id],
    );
    const app = await App.make(world.server);
    for (const from of ["a", "b"])
      await app.call("POST", "/interventions", { to: "boss", from, question: "?", deadline_ms: 60_000 });
    assert.deepEqual(
      (await app.call("GET", "/interventions?from=b&status=open")).body.interventions.map(({ from }) => from),
      ["b"],
    );
  });

  test("a whole number is one however it is spelt, and a document keeps its spelling", async () => {
    const [fleet, app] = [await Fleet.make(world.server, world.closers), await App.make(world.server)];
    const raw = `{"capability":"${fleet.capability}","delay_ms":0.0,"tries_max":2e0,"input":[1.0]}`;
    const given = await world.ask("POST", "/tasks", fleet.client, undefined, { raw });
    assert.match(given.text, /"input":\[1\.0\]/);
    assert.equal((await world.ask("GET", "/tasks?limit=1.0", fleet.client)).data.length, 1);
    const worker = await fleet.line(await fleet.agent());
    worker.socket.send(`["1","slots","${worker.topic}","work.ready",{"slots":1.0}]`);
    worker.socket.send(
      `["1","done","${worker.topic}","task.complete",{"task_id":"${(await worker.next()).task.id}","attempt":1.0}]`,
    );
    await fleet.reaches(given.data, "completed");
    assert.equal((await app.call("POST", "/tokens", '{"peerId":"a","expiresInSec":60.0}')).status, 200);
    const peer = await app.peer("peer");
    world.closers.push(() => peer.close());
    peer.write('{"type":"subscribe","channel":"room","last":5.0,"requestId":"1"}');
    assert.equal((await peer.next(({ requestId }) => requestId === "1")).type, "ack");
    assert.match(
      (await fleet.ask(fleet.client, "POST", { capability: "a", delay_ms: 1.5 })).error.message,
      /^`delay_ms`: expected a whole number/,
    );
  });

  test("a refusal is a sentence that names the field as it was sent", async () => {
    const [{ client, provider, task }, app] = [await cast(world.server), await App.make(world.server)];
    const peer = await app.peer("peer");
    world.closers.push(() => peer.close());
    const rest = async (...request) => (await world.ask(...request)).error.message;
    const messages = {
      event_types: await rest("POST", "/webhooks", client, { url: "https://example.com", event_types: ["nope"] }),
      priority: await rest("POST", "/tasks", client, { capability: "a", priority: "soon" }),
      capability: await rest("POST", "/tasks", client, { capability: " " }),
      content: await rest("POST", `/tasks/${task.id}/messages`, client, { content: "" }),
      kind: said(
        (
          await modern(world.server, provider, "tools/call", {
            name: "task_emit_chunk",
            arguments: { task_id: task.id, content: "x", kind: "x" },
          })
        ).message,
      ).message,
      since: (await peer.ask({ type: "subscribe", channel: "room", since: "x" })).message,
      idempotencyKey: (await peer.ask({ type: "publish", channel: "room", data: 1, idempotencyKey: "" })).message,
      options: (await app.call("POST", "/interventions", { to: "boss", question: "?", deadline_ms: 1, options: [] }))
        .body.message,
    };
    for (const [field, message] of Object.entries(messages))
      assert.match(message.replaceAll("`", ""), new RegExp(`^${field} must `));
  });

  test("the defaults that OpenAPI states are those of the node", async () => {
    const [fleet, app] = [await Fleet.make(world.server, world.closers), await App.make(world.server)];
    const described = (schema, field) => JSON.stringify(document.components.schemas[schema].properties[field]);
    const [task, agent] = [await fleet.give(), await fleet.agent()];
    await fleet.give();
    const claimedAt = Date.now();
    const claims = await fleet.ok(agent, "POST /claim");
    const leaseBegan = Date.parse(claims[0].lease_expires_at) - 60_000;
    const isLeaseAMinute = claimedAt <= leaseBegan && leaseBegan <= Date.now();
    await world.server.emit(task, agent, "x", { attempt: 1 });
    const { chunks } = await fleet.ok(fleet.client, `GET /${task.id}/stream`);
    const message = await world.ok("POST", "/messages", agent, {
      to_agent_id: fleet.client.id,
      type: "note",
      payload: {},
    });
    const lifetime = (await app.call("POST", "/tokens", { peerId: "a" })).body.expiresAt - Date.now() / 1_000;
    for (const [schema, field, sentence] of [
      ["ChunkRequest", "kind", `\`${chunks[0].kind}\` (default)`],
      [
        "TaskRequest",
        "audience",
        `The default, \`${(await world.ok("GET", "/queues", fleet.client)).find(({ capability }) => capability === fleet.capability).audience}\``,
      ],
      ["TaskRequest", "lease_ms", isLeaseAMinute && "Defaults to one minute"],
      ["WorkRequest", "max", `defaults to ${claims.length}.`],
      ["MessageRequest", "delivery_guarantee", `and to \`${message.delivery_guarantee}\``],
      ["TokenRequest", "expiresInSec", `Defaults to ${Math.round(lifetime / 60) * 60}.`],
    ]) {
      assert.ok(described(schema, field).includes(sentence), `${described(schema, field)} lacks ${sentence}`);
    }
  });
});
