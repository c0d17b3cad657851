// A store that rejects writes raises the alert, even if no request is refused, and work continues once it is repaired.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { query, urlOf } from "../harness/stored.mjs";

describe("a store that cannot write", () => {
  const world = onQueues(["alerts.every_ms=100"]);
  const failures = async () =>
    Number(/^muster_store_failures_total (\d+)/m.exec((await world.server.request("GET", "/metrics")).text)[1]);

  /** Makes a kind of write fail until it has been counted, which `cause` brings about. */
  async function assertCounted(write, cause) {
    const { server } = world;
    const trigger = `CREATE TRIGGER no_room BEFORE ${write} FOR EACH ROW`;
    const fail = "CREATE FUNCTION no_room() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$";
    const before = await failures();
    await query(
      server,
      urlOf(server)
        ? `${fail}; ${trigger} EXECUTE FUNCTION no_room()`
        : `${trigger} BEGIN SELECT RAISE(ABORT, 'disk_full'); END`,
    );
    try {
      await cause();
      await until("the failure is counted", async () => (await failures()) > before);
    } finally {
      await query(server, urlOf(server) ? "DROP FUNCTION no_room CASCADE" : "DROP TRIGGER no_room");
    }
  }

  test("a queue in which no task can end raises the alert", async () => {
    const [{ server }, fleet] = [world, await world.fleet()];
    const [worker, task] = [await fleet.worker(), await fleet.give()];
    const claim = await worker.next();
    assert.equal(await failures(), 0);
    await assertCounted("UPDATE ON tasks", () => worker.say("complete", claim));
    await until("the alert", async () => {
      const alerts = await server.ok("GET", "/api/v1/admin/alerts", { token: server.adminToken });
      return alerts.some(({ type }) => type === "store_failing");
    });
    assert.match(server.logs, /store unavailable: disk_full/);
    await worker.say("complete", claim);
    await fleet.reaches(task, "completed");
  });

  test("a queue that cannot assign a task is counted", async () => {
    const fleet = await world.fleet();
    const task = await fleet.give();
    await assertCounted("UPDATE ON work", () => fleet.worker({ does: (claim, line) => line.say("complete", claim) }));
    await fleet.reaches(task, "completed");
  });

  test("a background job that fails is counted", async () => {
    const fleet = await world.fleet();
    await assertCounted("INSERT ON storage_usage", () => fleet.give({ input: "x".repeat(100_000) }));
  });
});
