// Erasure, signing out and quotas with several nodes.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { cookieOf, submit } from "../harness/admin.mjs";
import { WEBHOOKS_HERE, plantUser } from "../harness/canaries.mjs";
import { onCluster } from "../harness/cluster.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { pgDump } from "../harness/stored.mjs";

describe("a cluster", () => {
  const world = onCluster({ balancer: false, set: [WEBHOOKS_HERE, "limits.stored_bytes_per_owner_max=1MB"] });

  test("no node has an erased user's content in memory", async () => {
    const { canaries, requests, fleet } = await plantUser(world.one, world.open);
    const stored = async () => canaries.foundIn(await pgDump(world.cluster.postgres.url));
    await becomes(stored, canaries.kinds);
    for (const node of world.nodes) assert.ok(canaries.foundIn(await requests.repeat(node)).includes("chunk"));

    await world.two.ok("DELETE", `/api/v1/admin/users/${fleet.owner.id}`, { token: world.two.adminToken });
    await becomes(stored, []);
    for (const node of world.nodes) assert.deepEqual(canaries.foundIn(await requests.repeat(node)), [], node.name);
  });

  test("signing out of the console on one node ends the session and its live page on another", async () => {
    const { one, two } = world;
    const cookie = await cookieOf(one, one.adminToken);
    const headers = { origin: two.url, cookie };
    const socket = new WebSocket(`${two.ws}/console/live?page=/console/users`, { headers });
    await once(socket, "message");
    const closed = once(socket, "close");

    await submit(one, "sign-out", {}, { origin: one.url, cookie });
    assert.equal((await two.request("GET", "/console/users", { headers })).status, 401);
    await closed;
  });

  test("a quota counts what all nodes have stored and deleted", async () => {
    const fleet = await Fleet.make(world.one, world.open);
    const refusal = () => fleet.refusal(fleet.client, "POST", { capability: "small" }, { at: world.three });
    for (const at of [world.one, world.two])
      await fleet.give({ input: "x".repeat(500_000), external_client: "ada" }, { at });
    await becomes(refusal, "QUOTA_EXCEEDED");
    await world.one.ok("DELETE", "/api/v1/external-clients/ada", { key: fleet.client.key });
    await becomes(refusal, undefined);
  });
});
