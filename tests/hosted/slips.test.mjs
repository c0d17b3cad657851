// Mistakes in a hosted agent that cause no error, and that the host or the node therefore reports.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { becomes, World } from "../harness/hosted-world.mjs";
import { until } from "../harness/server.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const SETTINGS = ["drills.enabled=true", "alerts.every_ms=200", "alerts.no_worker_ms=1000"];

describe("slips in hosted agents", () => {
  const world = World.ofSuite(() => world.host("slips.mjs"), SETTINGS);

  test("onStart replaces its own repeating schedule, and its duplicate of a one-time schedule is reported", async () => {
    const planner = await world.ready("planner", "forgetful");
    await planner.call("pollDaily");
    await world.logged("forgetful sleeps");
    assert.doesNotMatch(world.hosting.logs, /onStart has scheduled/);

    await becomes(async () => {
      const intervals = await planner.call("intervals");
      return intervals.map((interval) =>
        interval.replace(`poll ${3_600 * planner.state.starts}`, "poll of this start"),
      );
    }, ["careful 3600", "careful 7200", "poll of this start", "poll 86400"]);
    assert.ok(planner.state.starts > 1);
    await world.logged("Planner.onStart has scheduled remind()");
    assert.doesNotMatch(world.hosting.logs, /careful|poll/);
    planner.close();
  });

  test("twins keep their ids; a Set in a payload, chunks for a stub and a guard's false are reported", async () => {
    const planner = await world.ready("planner", "hasty");
    assert.deepEqual(await planner.call("misuse"), ["a", "b"]);
    await world.logged('the Set at "users" becomes {}');
    await world.logged("tell() was called through a stub");
    await world.logged("has returned false, which lets the client in");
    planner.close();
  });

  test("hooks that do not end are reported, and so is a state that a failed start has changed in place", async () => {
    const clients = [world.connect("stuck", "starting"), world.connect("stuck", "failing")];
    await world.logged("stuck/starting: onStart() has been running");
    await world.logged("Stuck has changed this.state without calling");
    for (const client of clients) client.close();

    (await world.ready("stuck", "closing")).close();
    await world.logged("stuck/closing: onClose() has been running");

    const sender = await world.server.agent({ owner: world.owner });
    const body = { to_agent_id: world.agent.id, type: "note", payload: {} };
    await world.server.ok("POST", "/api/v1/messages", { key: sender.key, body });
    await world.logged("stuck/default: onNotice() has been running");
  });

  test("a host ends when it finds onTask as a class field", async () => {
    world.connect("fielded", "a");
    assert.deepEqual(await world.hosting.exited, { code: 1, signal: null });
    assert.match(world.hosting.logs, /Fielded\.onTask is a class field/);
  });

  test("timers that no host runs raise no_host, although no client waits", async (t) => {
    const own = await World.ofTest(t, SETTINGS);
    const { server } = own;
    const hasAlert = async () => {
      const alerts = await server.ok("GET", "/api/v1/admin/alerts", { token: server.adminToken });
      return alerts.some(({ type }) => type === "no_host");
    };

    await own.host("slips.mjs");
    await own.fetch("planner/lonely");
    await own.logged("lonely sleeps");
    await own.hosting.stop();
    await server.advanceClock(2 * HOUR_MS);
    await becomes(hasAlert, true);
    await until("the class is named", () => /are overdue.*planner/.test(server.logs));

    await own.host("slips.mjs");
    await becomes(hasAlert, false);
  });
});
