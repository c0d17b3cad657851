// What happens to tasks while somebody is away, and what they are told when they come back: everything, and nothing twice.

import assert from "node:assert/strict";
import { after, afterEach, before, describe, test } from "node:test";
import { listen as listenToAll } from "../harness/events.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { Server, sleep, until } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { complete, Connections, ROOMY } from "../harness/streams.mjs";
import { HOUR_MS } from "../harness/time.mjs";
import { listen, settleOn } from "./lib/listeners.mjs";

describe("coming back to one's tasks", () => {
  const connections = new Connections();
  let server, owner, client, provider;
  before(async () => (server = await Server.start({ set: [...ROOMY, "drills.enabled=true"] })));
  afterEach(() => connections.close());
  after(() => server.end());
  const company = async () => {
    owner = await server.user("Owner");
    [client, provider] = [await server.agent({ owner, name: "Client" }), await server.agent({ name: "Provider" })];
  };
  const cursors = () => query(server, "SELECT hex(reader), hex(notices) FROM heard");
  const settle = (...listeners) => settleOn(server, { client, provider }, cursors, listeners);
  const hire = () =>
    server.ok("POST", `/api/v1/agents/${provider.id}/hire`, { key: client.key, body: { input: {}, queue: true } });
  const cancel = (task, secret) => server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: secret, body: {} });

  test("phoenix hears after a drop what it was given and what has ended, once", async () => {
    await company();
    const [ends, withdrawn] = [await server.task(client, provider), await server.task(client, provider)];
    // They stay away until the test brings them back.
    const slow = { reconnectAfterMs: () => HOUR_MS };
    const [worker, asker, hirer] = [
      await listen(connections, server, provider, slow),
      await listen(connections, server, client, slow),
      await listen(connections, server, owner, slow),
    ];
    const all = [worker, asker, hirer];
    async function drop() {
      await settle(...all);
      for (const { socket } of all) socket.conn.close();
      await until("they are away", () => all.every(({ channel }) => channel.state === "errored"));
    }
    async function comeBack() {
      for (const { socket } of all) socket.disconnect(() => socket.connect());
      await until("they are back", () => all.every(({ channel }) => channel.state === "joined"));
    }
    await drop();
    const given = await server.task(client, provider);
    const { hiring } = await hire();
    await complete(server, provider, ends);
    await cancel(withdrawn, owner.token);
    await cancel(await server.task(client, provider), client.key);
    await comeBack();
    await drop();
    await comeBack();
    await settle(...all);
    assert.deepEqual(worker.told, [
      ["task.created", given.id],
      ["hiring.created", hiring.task_id],
      ["task.created", hiring.task_id],
      ["task.cancelled", withdrawn.id],
    ]);
    assert.deepEqual(
      asker.told,
      [
        ["task.completed", ends.id],
        ["task.cancelled", withdrawn.id],
      ],
      "but for what it did itself",
    );
    const of = (id) => hirer.told.filter(([, task]) => task === id).map(([event]) => event);
    assert.deepEqual(
      [ends, withdrawn, given].map(({ id }) => of(id)),
      [["task.completed"], ["task.cancelled"], ["task.submitted"]],
    );
    assert.deepEqual(of(hiring.task_id), ["hiring.created", "task.submitted"]);
  });

  test("a first join replays nothing, and gets later events", async () => {
    await company();
    const [done, waiting] = [await server.task(client, provider), await server.task(client, provider)];
    await complete(server, provider, done);
    const all = [
      await listen(connections, server, provider),
      await listen(connections, server, client),
      await listen(connections, server, owner),
    ];
    await settle(...all);
    assert.deepEqual(
      all.map(({ told }) => told),
      [[], [], []],
    );
    await complete(server, provider, waiting);
    await until("they are told", () => all[1].told.length + all[2].told.length === 2);
  });

  test("what was sent to a connection that had died is told to the next one", async () => {
    await company();
    const dead = await listen(connections, server, client);
    await settle(dead);
    // It is busy, or its network is gone: it reads nothing more, and may send heartbeats all the same.
    dead.socket.conn._socket.pause();
    const task = await server.task(client, provider);
    await complete(server, provider, task);
    dead.socket.sendHeartbeat();
    // Time for the node to take the heartbeat for a receipt, which it must not.
    await sleep(300);
    const next = await listen(connections, server, client);
    await until("it has heard", () => next.told.length > 0);
    await settle(next);
    assert.deepEqual(next.told, [["task.completed", task.id]]);
    dead.socket.conn.terminate();
  });

  test("a task that went to another is withdrawn, and one that came back is given again", async () => {
    await company();
    const other = await server.agent({ name: "Other" });
    const give = (task, { id }) =>
      server.ok("POST", `/api/v1/tasks/${task.id}/reassign`, { key: client.key, body: { provider_agent_id: id } });
    const [goes, returns, withdrawn] = [
      await server.task(client, provider),
      await server.task(client, provider),
      await server.task(client, provider),
    ];
    const worker = await listen(connections, server, provider);
    await settle(worker);
    for (const task of [returns, withdrawn]) await give(task, other);
    await give(withdrawn, provider);
    await until("it was told", () => worker.told.length === 3);
    await settle(worker);
    worker.leave();
    await give(goes, other);
    await complete(server, other, goes, "a secret of the other's");
    await give(returns, provider);
    await cancel(withdrawn, client.key);
    const back = await listen(connections, server, provider);
    const shown = [];
    back.channel.on("task.cancelled", ({ task }) => shown.push(task));
    await until("it has heard", () => back.told.length === 3);
    await settle(back);
    assert.deepEqual(back.told, [
      ["task.cancelled", goes.id],
      ["task.created", returns.id],
      ["task.cancelled", withdrawn.id],
    ]);
    assert.ok(!JSON.stringify(shown).includes("secret"), "what the next one does is not its business");
  });

  test("a worker is told that what it had begun over REST was withdrawn", async () => {
    await company();
    const worker = await listen(connections, server, provider);
    await settle(worker);
    worker.leave();
    const [begun, unknown] = [await server.task(client, provider), await server.task(client, provider)];
    await server.ok("POST", `/api/v1/tasks/${begun.id}/chunk`, {
      key: provider.key,
      body: { content: "a" },
    });
    for (const task of [begun, unknown]) await cancel(task, client.key);
    const back = await listen(connections, server, provider);
    await until("it has heard", () => back.told.length > 0);
    await settle(back);
    assert.deepEqual(back.told, [["task.cancelled", begun.id]]);
  });

  test("an owner hears of each end, however much came after, and of a retried hiring as it is", async () => {
    await company();
    const hirer = await listen(connections, server, owner);
    await settle(hirer);
    hirer.leave();
    const { hiring } = await hire();
    await server.ok("PUT", `/api/v1/tasks/${hiring.task_id}/fail`, { key: provider.key, body: { error_reason: "no" } });
    const again = await server.ok("POST", `/api/v1/hirings/${hiring.id}/retry`, {
      key: client.key,
      body: { queue: true },
    });
    const done = await server.task(client, provider);
    await complete(server, provider, done);
    await inBatches(300, () => server.task(client, provider));
    const back = await listen(connections, server, owner);
    await until("it has heard of all", () => back.told.length >= 306, 30_000);
    await settle(back);
    const of = (id) => back.told.filter(([, task]) => task === id).map(([event]) => event);
    assert.deepEqual(of(done.id), ["task.submitted", "task.completed"]);
    assert.deepEqual(of(hiring.task_id), ["task.submitted", "task.failed"]);
    assert.deepEqual(of(again.hiring.task_id), ["hiring.created", "task.submitted"]);
  });

  test("a node that is killed tells afterwards what happened before, and not what was heard", async () => {
    await company();
    const [one, two] = [await server.task(client, provider), await server.task(client, provider)];
    const asker = await listen(connections, server, client);
    await settle(asker);
    await complete(server, provider, one);
    await until("it has heard", () => asker.told.length === 1);
    await settle(asker);
    asker.leave();
    await complete(server, provider, two);
    await server.kill();
    await server.startAgain();
    const back = await listen(connections, server, client);
    await until("it has heard", () => back.told.length > 0);
    await settle(back);
    assert.deepEqual(back.told, [["task.completed", two.id]]);
  });

  test("`events_since` resends what another connection of the account has received", async () => {
    await company();
    const others = [await listen(connections, server, client), await listen(connections, server, owner)];
    await complete(server, provider, await server.task(client, provider));
    await settle(...others);
    const task = await server.task(client, provider);
    await complete(server, provider, task);
    await settle(...others);

    for (const who of [client, owner]) {
      const back = await listen(connections, server, who, undefined, { events_since: task.created_at });
      await until("the end is resent", () => back.told.some(([event]) => event === "task.completed"));
      assert.deepEqual(
        back.told.filter(([event]) => event === "task.completed"),
        [["task.completed", task.id]],
      );
    }
    await assert.rejects(listen(connections, server, client, undefined, { events_since: "yesterday" }));
  });

  test("whoever has missed events that are too old to be sent is told so", async () => {
    await company();
    const task = await server.task(client, provider);
    const asker = await listen(connections, server, client);
    await settle(asker);
    asker.leave();
    await complete(server, provider, task);
    await server.advanceClock(8 * 24 * HOUR_MS);
    const back = await listenToAll(connections, server, client);
    await back.next("task.events_omitted");
    assert.deepEqual(back.names(), ["task.events_omitted"]);
  });
});
