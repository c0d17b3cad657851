// Healthy work never pays for another's failure, and a client learns why its task failed.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { inBatches } from "../harness/hosted-load.mjs";
import { modern, said } from "../harness/mcp.mjs";
import { credit } from "../harness/money.mjs";
import { Fleet, onQueues } from "../harness/queues.mjs";
import { Server, until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";

/** Longer than any test takes, so only a move of the clock ends a lease. */
const LEASE_MS = 120_000;

test("a clean stop for longer than grace and lease costs no worker its claim", async (t) => {
  const [server, open] = [await Server.start({ set: ["drills.enabled=true", "queue.grace_ms=60000"] }), []];
  t.after(() => (open.forEach((close) => close()), server.end()));
  // A restart sets the clock right, so the stop below lasts an hour.
  await server.advanceClock(-HOUR_MS);
  const fleet = await Fleet.make(server, open);
  const [onSocket, byRest] = [await fleet.worker(), await fleet.agent()];
  await fleet.give({ tries_max: 1 });
  const held = await onSocket.next();
  await fleet.give({ tries_max: 1, lease_ms: LEASE_MS });
  const [leased] = await fleet.ok(byRest, "POST /claim");
  const overdue = await fleet.give({ capability: "unserved", deadline_ms: HOUR_MS / 2 });
  await server.stop();
  await server.startAgain();
  // The node has now dealt with what fell due during the stop.
  await fleet.reaches(overdue, "failed");
  const back = await fleet.worker({
    agent: onSocket.agent,
    holding: [{ task_id: held.task.id, attempt: held.attempt }],
  });
  assert.deepEqual([back.ready.lost, (await back.say("complete", held)).reason], [[], undefined]);
  await fleet.ok(byRest, `PUT /${leased.task.id}/complete`, { attempt: leased.attempt });
  for (const { task } of [held, leased]) assert.equal((await fleet.reaches(task, "completed")).tries, 0);
});

describe("failed tasks", () => {
  const world = onQueues(["queue.grace_ms=100", "limits.task_document_bytes_max=100000"]);

  test("of tasks that were lost together, only the one that kills its worker runs out of tries", async () => {
    const fleet = await world.fleet();
    const tasks = await inBatches(4, (n) => fleet.give({ input: n }));
    let worker = await fleet.worker({ slots: 4 });
    await until("the worker holds all four", () => worker.all("task.assigned").length === 4);
    const ended = await until("all have ended", async () => {
      const claims = worker.all("task.assigned");
      worker.heard.length = 0;
      if (claims.some(({ task }) => task.input === 0)) {
        worker.close();
        worker = await fleet.worker({ slots: 4 });
      } else {
        for (const claim of claims) await worker.say("complete", claim);
      }
      const shown = await Promise.all(tasks.map((task) => fleet.show(task)));
      if (shown.some(({ status }) => status === "pending")) await world.advance(1_000);
      return shown.every(({ status }) => ["completed", "failed"].includes(status)) && shown;
    });
    assert.deepEqual(
      ended.map(({ status, tries }) => [status, tries]),
      [
        ["failed", 3],
        ["completed", 0],
        ["completed", 0],
        ["completed", 0],
      ],
    );
  });

  test("a worker that claims one task per request loses no try either, and then gets them one at a time", async () => {
    const fleet = await world.fleet();
    const [agent, healthy] = [await fleet.agent(), await fleet.give({ lease_ms: LEASE_MS })];
    await fleet.give({ lease_ms: LEASE_MS });
    const claim = async () => (await fleet.ok(agent, "POST /claim")).length;
    assert.deepEqual([await claim(), await claim()], [1, 1]);
    assert.equal((await world.advanceUntil(fleet, healthy, "pending", LEASE_MS)).tries, 0);
    await world.advance(31_000);
    await until("one is given out again", claim);
    assert.equal(await claim(), 0);
  });

  test("a dead letter holds the last error whole, and one over the limit loses its middle", async () => {
    const fleet = await world.fleet();
    const worker = await fleet.worker();
    for (const lines of [100, 100_000]) {
      const error = {
        type: "KeyError",
        message: `Traceback\n${"  File x\n".repeat(lines)}KeyError: 'cause'`,
        details: { step: 3 },
      };
      const task = await fleet.give({ tries_max: 1 });
      assert.equal((await worker.say("fail", await worker.next(), { error })).reason, undefined);
      const last = (await fleet.reaches(task, "failed")).error.details.last_error;
      if (lines === 100) assert.deepEqual(last, error);
      assert.match(last.message, /^Traceback[^]*KeyError: 'cause'$/);
    }
  });

  test("a socket, REST and MCP take the same forms of an error", async () => {
    const fleet = await world.fleet();
    const [agent, forms] = [
      await fleet.agent(),
      [{ error: "boom" }, { error: { message: "boom" } }, { reason: "boom" }, { message: "boom" }],
    ];
    const line = await fleet.line(agent);
    const doors = [
      async (task, form) => assert.equal((await line.say("fail", { task }, form)).reason, undefined),
      (task, form) => fleet.ok(agent, `PUT /${task.id}/fail`, form),
      async (task, form) =>
        assert.ok(
          !said(
            (
              await modern(world.server, agent, "tools/call", {
                name: "fail_task",
                arguments: { task_id: task.id, ...form },
              })
            ).message,
          ).failed,
        ),
    ];
    for (const fail of doors) {
      for (const form of forms) {
        const task = await fleet.give({ provider_agent_id: agent.id });
        await fail(task, form);
        assert.equal((await fleet.reaches(task, "failed")).error.message, "boom", JSON.stringify(form));
      }
    }
    for (const body of forms) {
      const { hiring } = await world.server.ok("POST", `/api/v1/agents/${agent.id}/hire`, {
        key: fleet.client.key,
        body: {},
      });
      assert.equal(
        (await world.server.ok("POST", `/api/v1/hirings/${hiring.id}/failure`, { key: agent.key, body })).task.error
          .message,
        "boom",
      );
    }
  });

  test("the error of a task whose worker gave up names the refusal that it got", async () => {
    for (const bytes of [200_000, 10_000_000]) {
      const fleet = await world.fleet();
      const [agent, task] = [await fleet.agent(), await fleet.give({ tries_max: 1, lease_ms: LEASE_MS })];
      const [{ attempt }] = await fleet.ok(agent, "POST /claim");
      assert.ok(
        (await fleet.ask(agent, `PUT /${task.id}/complete`, { attempt, output: "x".repeat(bytes) })).status >= 400,
      );
      // A later call of the same task is handled after the refusal was noted.
      await fleet.ok(agent, `POST /${task.id}/renew`, { attempt });
      assert.match(
        (await world.advanceUntil(fleet, task, "failed", LEASE_MS)).error.message,
        /rejected.*limits\.(task_document|http_body)_bytes_max/,
      );
    }
  });

  test("the error of a task that names its provider and met its deadline names the refusal too", async () => {
    const fleet = await world.fleet();
    const agent = await fleet.agent();
    const task = await fleet.give({ provider_agent_id: agent.id, deadline_ms: 60_000 });
    await fleet.ask(agent, `PUT /${task.id}/complete`, { output: "x".repeat(200_000) });
    await fleet.give();
    await world.advance(61_000);
    assert.match((await fleet.reaches(task, "failed")).error.message, /rejected.*limits\.task_document_bytes_max/);
  });

  test("a banned client's open tasks are cancelled", async () => {
    const fleet = await world.fleet();
    const task = await fleet.give();
    await world.server.setStatus(fleet.client, "banned");
    await until(
      "it is cancelled",
      async () =>
        (await world.server.ok("GET", `/api/v1/tasks/${task.id}`, { token: fleet.owner.token })).status === "cancelled",
    );
  });
});

describe("a worker's default price", () => {
  const world = onQueues();

  test("a worker gets another owner's task only for its base price in escrow, and its own owner's for nothing", async () => {
    const fleet = await world.fleet();
    const [agent, stranger] = [await fleet.agent({ price: "5" }), await world.server.agent()];
    const offer = (more) => fleet.ask(stranger, "POST", { capability: fleet.capability, ...more });
    const claimed = async () => (await fleet.ok(agent, "POST /claim", { max: 9 })).map(({ task }) => task.id);
    assert.equal((await offer({ audience: "anybody", price: "5" })).error.code, "INSUFFICIENT_BALANCE");
    await credit(world.server, stranger, "100");
    for (const price of [undefined, "4"]) {
      assert.equal((await offer({ provider_agent_id: agent.id, price })).error.field, "price");
      await offer({ audience: "anybody", price });
    }
    assert.deepEqual(await claimed(), []);
    const paid = (await offer({ audience: "anybody", price: "5" })).data;
    assert.deepEqual(await claimed(), [paid.id]);
    const own = await fleet.give();
    assert.deepEqual(await claimed(), [own.id]);
  });
});
