// Quotas of stored bytes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, list } from "../harness/admin.mjs";
import { bareHost, storedInstance } from "../harness/bare-host.mjs";
import { muster } from "../harness/cli.mjs";
import { Chat, act, delegate, write } from "../harness/conversations.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { lockRows } from "../harness/locks.mjs";
import { onQueues } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { assertRefused, restAt } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { commit, logLine, record } from "../harness/step-records.mjs";
import { query, urlOf } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const QUOTA = 200_000;
const HALF = "x".repeat(QUOTA / 2);

test("by default only the ownerless have a quota", async () => {
  assert.match(
    (await muster(["config"])).stdout,
    /stored_bytes_per_owner_max = 0\nstored_bytes_ownerless_max = 10737418240\n/,
  );
});

describe("at a quota", () => {
  const world = onQueues([
    `limits.stored_bytes_per_owner_max=${QUOTA}`,
    `limits.stored_bytes_ownerless_max=${QUOTA}`,
    `tasks.retention_ms=${HOUR_MS}`,
    // One test blocks a commit until the next periodic count.
    "limits.store_statement_timeout_ms=30000",
    "limits.store_call_timeout_ms=60000",
  ]);
  const { ask, ok } = restAt(() => world.server);
  const refusal = (fleet) => fleet.refusal(fleet.client, "POST", { capability: "small" });

  test("new work is refused, what runs finishes, and deleting makes room at once", async () => {
    const { server } = world;
    const fleet = await world.fleet();
    const worker = await fleet.worker({ slots: 2 });
    const task = await fleet.give({ input: HALF + HALF });
    const claim = await worker.next();
    for (const refused of [
      await fleet.ask(fleet.client, "POST", { capability: "small" }),
      await new Chat(fleet).trySend("Hello"),
      await ask("POST", `/agents/${worker.agent.id}/hire`, fleet.client, {}),
      await ask("POST", "/messages", worker.agent, { to_agent_id: fleet.client.id, type: "note", payload: {} }),
    ]) {
      assertRefused(refused, 409, "QUOTA_EXCEEDED");
      assert.deepEqual(
        [refused.error.details.setting, refused.error.details.limit],
        ["limits.stored_bytes_per_owner_max", QUOTA],
      );
    }
    await assert.rejects(fleet.agent(), /QUOTA_EXCEEDED/);
    assert.equal(await refusal(await world.fleet()), undefined, "another user has room");

    const [usage] = await list(server, fleet.owner, "storage");
    assert.ok(
      usage.quota_bytes === QUOTA && usage.stored_bytes > QUOTA && usage.stored_bytes < 1.05 * QUOTA,
      JSON.stringify(usage),
    );
    const page = await server.request("GET", "/console/storage", {
      headers: { cookie: await cookieOf(server, fleet.owner.token) },
    });
    assert.match(page.text, /195.3 KiB.*\s.*10\d %.*full/);
    assert.match(
      (await muster(["storage", "--url", server.url, "--token", server.adminToken])).stdout,
      /User +20\d{4} +200000[^]*\(no owner\)/,
    );
    await until("the metrics show it", async () =>
      /muster_stored_bytes\{owner="users"\} 2\d{5}\n[^]*muster_users_at_quota 1\n/.test(
        (await server.request("GET", "/metrics")).text,
      ),
    );

    await write(worker, claim, "more");
    await delegate(worker, claim);
    await act(worker, "complete", await worker.next());
    await act(worker, "complete", claim, { output: HALF });
    assert.equal((await fleet.show(task)).output, HALF);
    await ok("DELETE", `/tasks/${task.id}`, fleet.client);
    assert.equal(await refusal(fleet), undefined);
  });

  test("a repeat finds the work that filled it, and children have a ceiling", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    const submit = () => fleet.give({ key: "once" });
    const send = () => new Chat(fleet).send(HALF + HALF, { key: "once" });
    const ids = [(await submit()).id, (await send()).id];
    assert.deepEqual([(await submit()).id, (await send()).id, await refusal(fleet)], [...ids, "QUOTA_EXCEEDED"]);
    const child = { capability: "large", parent_task_id: (await worker.next()).task.id, input: "x".repeat(4_500_000) };
    for (const code of [undefined, undefined, "QUOTA_EXCEEDED"])
      assert.equal(await fleet.refusal(worker.agent, "POST", child), code);
  });

  test("history that was trimmed does not count", async () => {
    const app = await App.make(world.server);
    await app.namespace("kept", { history_messages: 2 });
    for (let n = 0; n < 30; n += 1)
      assert.equal((await app.call("POST", "/channels/kept/publish", { data: "x".repeat(20_000) })).status, 200);
  });

  const TENTH = HALF.slice(0, QUOTA / 10);
  /** Has a worker claim a task, and gives a function that calls `send` with the next number. */
  const byWorker = (send) => async (fleet, agent) => {
    const worker = await fleet.worker({ agent, records: {} });
    await fleet.give();
    const claim = await worker.next();
    let number = 0;
    return () => send(worker, claim, (number += 1));
  };
  const KINDS = {
    chunks: async ({ node, client }, other) => {
      const task = await node.task(client, other);
      return () => node.emit(task, other, TENTH);
    },
    "the chunks of task channels": async (fleet, other) => {
      const line = await fleet.line(fleet.client, { topic: `task:${(await fleet.node.task(fleet.client, other)).id}` });
      let seq = 0;
      return () => line.push("input_stream", { chunk: TENTH, seq: (seq += 1) });
    },
    "the steps in chunks": byWorker((worker, claim, n) =>
      commit(worker, claim, [record(n, `s${n}`, { result: TENTH })]),
    ),
    "the steps in renewals": byWorker((worker, claim, n) =>
      act(worker, "renew", claim, { records: [record(n, `s${n}`, { result: TENTH })] }),
    ),
    "handlers' logs": byWorker((worker, claim, n) => {
      const logs = [..."abcde"].map((letter) => logLine(TENTH.slice(0, TENTH.length / 5), { id: letter + n }));
      return act(worker, "renew", claim, { logs });
    }),
    "the messages of groups": async ({ node, owner }) => {
      const app = await App.make(node, { owner });
      await app.namespace("jobs", { groups: true });
      const member = await app.peer("member");
      await member.join("jobs", { group: "crew", slots: 1 });
      await member.close();
      return () => app.call("POST", "/channels/jobs/publish", { data: TENTH });
    },
    messages:
      async ({ client }, other) =>
      () =>
        ask("POST", "/messages", client, { to_agent_id: other.id, type: "note", payload: { TENTH } }),
    "the messages of channels": async ({ node, owner }) => {
      const app = await App.make(node, { owner });
      await app.namespace("kept", { history_messages: 100 });
      return () => app.call("POST", "/channels/kept/publish", { data: TENTH });
    },
  };

  test("chunks, steps, logs and messages of every kind count, also after a restart", async () => {
    async function fill([kind, prepare]) {
      const fleet = await world.fleet();
      const store = await prepare(fleet, await fleet.agent());
      for (let n = 0; n < 9; n += 1) await store();
      assert.equal(await refusal(fleet), undefined, kind);
      await store();
      assert.equal(await refusal(fleet), "QUOTA_EXCEEDED", kind);
      // Soon after a count, a refusal relies on an estimate that the node stores only within the next second.
      const isStored = async () => (await list(world.server, fleet.owner, "storage"))[0]?.stored_bytes >= QUOTA;
      await until(`the usage of ${kind} is stored`, isStored);
      return { kind, fleet, store };
    }
    // All at once, so that the kill comes soon after each of them.
    const filled = await Promise.all(Object.entries(KINDS).map(fill));
    await world.server.kill();
    await world.server.startAgain();
    for (const { kind, fleet, store } of filled) {
      assert.equal(await refusal(fleet), "QUOTA_EXCEEDED", kind);
      if (kind.includes("messages")) assert.equal((await store()).status, 409, kind);
    }
  });

  test("a chunk that commits during a periodic count still counts", async (t) => {
    const { server } = world;
    if (!urlOf(server)) return t.skip("only PostgreSQL can delay one stream's commit");
    const fleet = await world.fleet();
    const provider = await fleet.agent();
    const task = await server.task(fleet.client, provider);
    for (let n = 0; n < 9; n += 1) await server.emit(task, provider, TENTH);
    const unlock = await lockRows({ psql: "psql", url: urlOf(server) }, `streams WHERE task = '${task.id}'`);
    t.after(unlock);
    const usage = `storage_usage WHERE owner = (SELECT client_owner FROM tasks WHERE id = '${task.id}')`;
    const countedAt = async () => Number(await query(server, `SELECT counted_at FROM ${usage}`));
    const earlier = await countedAt();
    const emitted = server.emit(task, provider, TENTH);
    await until("the owner's bytes are counted", async () => (await countedAt()) > earlier);
    unlock();
    await emitted;
    assert.equal(await refusal(fleet), "QUOTA_EXCEEDED");
  });

  test("a retry's copy of the steps counts, and steps and logs go when their task is deleted or expires", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker({ records: {} });
    const fail = async (records) => {
      const claim = await worker.next();
      await commit(worker, claim, records, [logLine("kept")]);
      await act(worker, "fail", claim, { error: "x", retry: false });
    };
    const stored = async () => ({
      steps: Number(await query(world.server, "SELECT count(*) FROM steps WHERE name = 'kept'")),
      logs: Number(await query(world.server, "SELECT count(*) FROM task_logs WHERE message = 'kept'")),
      refusal: await refusal(fleet),
    });
    const retried = async ({ id }) => {
      const retry = await fleet.ok(fleet.client, `POST /${id}/retry`);
      await fail([]);
      return retry;
    };
    const task = await fleet.give();
    await fail([record(1, "kept", { result: HALF })]);
    const retry = await retried(task);
    assert.deepEqual(await stored(), { steps: 2, logs: 2, refusal: "QUOTA_EXCEEDED" });
    await ok("DELETE", `/tasks/${task.id}`, fleet.client);
    assert.deepEqual(await stored(), { steps: 1, logs: 1, refusal: undefined });
    await retried(retry);
    assert.equal(await refusal(fleet), "QUOTA_EXCEEDED");
    await world.server.advanceClock(2 * HOUR_MS, { purge: true });
    await becomes(stored, { steps: 0, logs: 0, refusal: undefined });
  });

  test("ownerless agents and anonymous instances share one", async () => {
    const { server } = world;
    const [one, other, owned] = [await server.agent(), await server.agent(), await world.fleet()];
    const key = await storedInstance(server, owned.client);
    const { say, hears } = await bareHost(server, owned.client, key.class);
    await server.task(one, other, HALF);
    say({ t: "ask", q: 1, what: "wake", ...key });
    const { i } = await hears("start");
    for (const frame of [
      { t: "state", i, value: HALF },
      { t: "done", i, n: 0 },
    ])
      say(frame);
    await hears("answer");
    await assert.rejects(server.task(other, one), /QUOTA_EXCEEDED.*stored_bytes_ownerless_max/);
    await assert.rejects(server.agent(), /QUOTA_EXCEEDED/);
    assert.match((await server.request("GET", `/agents/${key.class}/new`)).text, /quota/);
    assert.equal(await refusal(owned), undefined);
    await ok("DELETE", `/agents/${one.id}`, one);
    await becomes(
      () =>
        server.agent().then(
          () => true,
          () => false,
        ),
      true,
    );
  });
});
