// Tasks that are held because their replay does not match. tests/store has the holds after a restore and a failover.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { cookieOf, list, submit } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { claimAs, holdClaimed, holdNext, STEP } from "../harness/holds.mjs";
import { onQueues } from "../harness/queues.mjs";
import { until } from "../harness/server.mjs";
import { Receiver } from "../rest/lib/receiver.mjs";
import { HOLD_CASES } from "./lib/hold-cases.mjs";

const DEADLINE_MS = 600_000;

describe("held tasks", () => {
  const world = onQueues(["alerts.every_ms=100", 'webhooks.allow_private=["127.0.0.0/8"]']);

  for (const [name, check] of Object.entries(HOLD_CASES))
    test(name, async (t) => check(await world.fleet(), { at: world.server }, t));

  async function consolePage({ token }, path) {
    const headers = { cookie: await cookieOf(world.server, token) };
    return (await world.server.request("GET", `/console/${path}`, { headers })).text;
  }

  test("the command line and the console show a hold, and release it", async () => {
    const fleet = await world.fleet();
    const [agent, task] = [await fleet.agent(), await fleet.give()];
    const { url } = world.server;
    const run = async (...args) => (await muster([...args, "--url", url, "--token", fleet.owner.token])).stdout;
    const cookie = await cookieOf(world.server, fleet.owner.token);

    await holdNext(fleet, agent);
    assert.match(await run("tasks", "--status", "held"), /held \(replay_diverged\)/);
    assert.match(await run("task", "show", task.id), new RegExp(`Held at.*${STEP}\\n.*Cause.*did not reach`));
    assert.match(await consolePage(fleet.owner, "tasks?status=held"), new RegExp(`>held<.* at .*${STEP}`));
    assert.match(await consolePage(fleet.owner, `tasks/${task.id}`), /did not reach.*>Release</s);

    for (const release of [
      () => run("task", "release", task.id),
      () => run("bulk", "release", "--yes"),
      () => submit(world.server, `tasks/${task.id}/release`, {}, { origin: url, cookie }),
    ]) {
      await release();
      assert.equal((await fleet.show(task)).hold, undefined, String(release));
      const { attempt } = await claimAs(fleet, agent, "new");
      await fleet.ok(agent, `PUT /${task.id}/fail`, { attempt, error: "no match", diverged: true });
    }
  });

  test("a buyer learns only since when its task is held, even at the deadline", async (t) => {
    const [buyer, seller] = [await world.fleet(), await world.fleet()];
    const receiver = await Receiver.start();
    t.after(() => receiver.end());
    const webhook = { url: receiver.url, events: ["task.failed"] };
    await world.server.ok("POST", "/api/v1/webhooks", { key: buyer.client.key, body: webhook });
    const [agent, line] = [await seller.agent(), await buyer.line(buyer.client)];
    const task = await buyer.give({
      capability: seller.capability,
      provider_agent_id: agent.id,
      deadline_ms: DEADLINE_MS,
    });
    await holdClaimed(seller, agent, await claimAs(seller, agent, "old"));

    const hasAlert = async ({ owner }) =>
      (await list(world.server, owner, "alerts")).some(({ type }) => type === "held_tasks");
    await until("the seller is alerted", () => hasAlert(seller));
    assert.equal((await list(world.server, seller.owner, "tasks", { status: "held" }))[0].hold.step, STEP);
    assert.deepEqual([Object.keys((await buyer.show(task)).hold), await hasAlert(buyer)], [["since"], false]);

    async function assertNothingLeaks() {
      const seen = await Promise.all([
        ...["", "/timeline"].map((path) => buyer.ok(buyer.client, `GET /${task.id}${path}`)),
        ...["tasks", `tasks/${task.id}`, "failures"].map((name) => list(world.server, buyer.owner, name)),
        consolePage(buyer.owner, `tasks/${task.id}`),
      ]);
      const delivered = receiver.requests.map(({ raw }) => String(raw));
      assert.doesNotMatch(JSON.stringify([seen, line.heard, delivered]), /secret-|diverged/);
    }
    await assertNothingLeaks();

    const { error } = await world.advanceUntil(buyer, task, "failed", DEADLINE_MS);
    assert.deepEqual([error.type, /held/.test(error.message)], ["deadline_exceeded", true]);
    await until("the webhook is called", () => receiver.requests.length > 0);
    await assertNothingLeaks();
  });
});
