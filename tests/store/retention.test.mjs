// `tasks.retention_ms`, and the room that deleted tasks leave.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { Canaries, Requests, WEBHOOKS_HERE, plantTask } from "../harness/canaries.mjs";
import { Chat, DAY_MS, act, delegate, shout, textOf } from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { assertSound, credit } from "../harness/money.mjs";
import { onQueues } from "../harness/queues.mjs";
import { freePort } from "../harness/server.mjs";
import { query, storeBytes, urlOf } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const statuses = (fleet, tasks) =>
  Promise.all(tasks.map(async ({ id }) => (await fleet.ask(fleet.owner, `GET /${id}`)).status));

describe("without a retention", () => {
  const world = onQueues();

  test("a task stays for ever", async () => {
    const fleet = await world.fleet();
    const task = await fleet.ok(fleet.client, `POST /${(await fleet.give()).id}/cancel`);
    await world.server.advanceClock(400 * DAY_MS, { purge: true });
    assert.deepEqual(await statuses(fleet, [task]), [200]);
  });
});

describe("with a retention of an hour", () => {
  const world = onQueues([`tasks.retention_ms=${HOUR_MS}`, WEBHOOKS_HERE]);
  const later = (hours) => world.server.advanceClock(Math.round(hours * HOUR_MS), { purge: true });

  test("the key of an expired task is rejected for the rest of its day", async () => {
    const fleet = await world.fleet();
    const give = () => fleet.give({ key: "order-7" });
    const first = await fleet.ok(fleet.client, `POST /${(await give()).id}/cancel`);
    await later(1.1);
    await becomes(() => statuses(fleet, [first]), [404]);

    await assert.rejects(give, /IDEMPOTENCY_ANSWER_NOT_KEPT/);
    await later(23);
    const second = await fleet.ok(fleet.client, `POST /${(await give()).id}/cancel`);
    await later(1.1);
    await becomes(() => statuses(fleet, [second]), [404]);
  });

  test("an ended task goes with all its rows, and the store opens again after a kill", async () => {
    const { server } = world;
    const fleet = await world.fleet();
    const provider = await server.agent();
    await credit(server, fleet.client, "5");
    const task = await plantTask(fleet, provider, new Canaries().word, new Requests(server));
    const { hiring } = await server.ok("POST", `/api/v1/agents/${provider.id}/hire`, {
      key: fleet.client.key,
      body: { queue: true },
    });
    const line = await fleet.line(provider);
    for (let round = 0; round < 25; round += 1) {
      await Promise.all(
        Array.from({ length: 100 }, () =>
          act(line, "stream_chunk", { task: { id: hiring.task_id } }, { content: "word " }),
        ),
      );
    }
    await fleet.ok(provider, `PUT /${hiring.task_id}/complete`, { output: 1 });
    await later(0.9);
    assert.deepEqual(await statuses(fleet, [task]), [200]);
    await later(0.2);
    await becomes(async () => (await fleet.ask(provider, `GET /${task.id}/stream?after=0`)).status, 404);
    const tables = [
      "tasks",
      "hirings",
      "timeline",
      "notes",
      "streams",
      "chunks",
      "task_checkpoints",
      "task_channel_streams",
      "task_channel_chunks",
    ];
    assert.equal(
      await query(server, `SELECT ${tables.map((table) => `(SELECT count(*) FROM ${table})`).join(" + ")}`),
      "0",
    );

    // Its chunk is still in the embedded store's journal.
    await plantTask(fleet, provider, new Canaries().word, new Requests(server));
    await later(2);
    await server.kill();
    await server.startAgain();
    await assertSound(server);
  });

  test("a task stays until its cleanup has ended", async () => {
    const fleet = await world.fleet();
    const [worker, task] = [await fleet.worker(), await fleet.give()];
    const claim = await worker.next();
    await fleet.ok(worker.agent, `POST /${task.id}/cleanups`, { step: "a", capability: "release" });
    await act(worker, "complete", claim, { output: 7 });
    await later(2);
    const cleaner = await fleet.worker({ agent: await fleet.agent({ capabilities: ["release"] }) });
    const cleanup = await cleaner.next();
    assert.equal(cleanup.task.outcome.output, 7);
    await act(cleaner, "complete", cleanup);
    await later(2);
    assert.deepEqual(await statuses(fleet, [task, cleanup.task]), [404, 404]);
  });

  test("open tasks, their children and the turns of a conversation are spared", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    const chat = new Chat(fleet);
    const turn = await chat.send("hello");
    await shout(await worker.next(), worker);
    const parent = await fleet.give({ deadline_ms: 30 * DAY_MS });
    const claim = await worker.next();
    const child = await delegate(worker, claim);
    await act(worker, "complete", await worker.next());
    await act(worker, "release", claim, { sleep_ms: 10 * DAY_MS });
    await later(48);
    assert.deepEqual(await statuses(fleet, [turn, parent, child]), [200, 200, 200]);
    assert.deepEqual((await chat.turns()).map(textOf), ["HELLO"]);

    await fleet.ok(fleet.client, `POST /${parent.id}/cancel`);
    await chat.ok("DELETE");
    await later(2);
    await becomes(() => statuses(fleet, [turn, parent, child]), [404, 404, 404]);
  });

  test("a task stays for its webhooks, and its stored responses go with it", async () => {
    const fleet = await world.fleet();
    const [canaries, requests] = [new Canaries(), new Requests(world.server)];
    const webhook = await requests.ok(fleet.client, "POST /webhooks", { url: `http://127.0.0.1:${await freePort()}` });
    const task = await plantTask(fleet, await fleet.agent(), canaries.word, requests);
    await later(1.1);
    assert.deepEqual(await statuses(fleet, [task]), [200]);
    await requests.ok(fleet.client, `DELETE /webhooks/${webhook.id}`);
    await later(0);
    await becomes(async () => canaries.foundIn(await requests.repeat()), []);
  });

  test("the embedded store shrinks while its node runs", async (t) => {
    if (urlOf(world.server)) return t.skip("PostgreSQL reuses the room");
    const fleet = await world.fleet();
    for (let n = 0; n < 30; n += 1)
      await fleet.ok(fleet.client, `POST /${(await fleet.give({ input: "x".repeat(700_000) })).id}/cancel`);
    const kept = await fleet.give({ input: "kept".repeat(50_000), deadline_ms: DAY_MS });
    assert.ok((await storeBytes(world.server)) > 12e6);
    await later(2);
    await becomes(async () => (await storeBytes(world.server)) < 2e6, true);
    assert.equal((await fleet.show(kept)).input, "kept".repeat(50_000));
  });
});
