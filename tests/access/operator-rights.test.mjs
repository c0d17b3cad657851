// Closing a node to strangers, and ending what a credential or a user has.

import assert from "node:assert/strict";
import { test } from "node:test";
import { cookieOf } from "../harness/admin.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { onNode } from "../harness/node.mjs";
import { Line } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";

const BEHIND_PROXY = 'http.trusted_proxies=["10.0.0.0/8"]';
const OPEN = "accounts.open_registration=true";
const SETTING = /accounts\.open_registration/;

onNode("a node that strangers can reach", [BEHIND_PROXY], (world) => {
  test("says so at its start, in doctor and in the console, while registration is open", async (t) => {
    const [{ server }, place] = [world, await scratch()];
    t.after(place.remove);
    const doctor = async (...set) =>
      (await muster(["doctor", "--data-dir", place.folder, ...set.flatMap((setting) => ["--set", setting])])).stdout;
    const page = await fetch(`${server.url}/console`, {
      headers: { cookie: await cookieOf(server, server.adminToken) },
    });
    for (const text of [server.logs, await doctor(BEHIND_PROXY, OPEN), await page.text()]) assert.match(text, SETTING);
    for (const text of [await doctor(OPEN), await doctor(BEHIND_PROXY)])
      assert.doesNotMatch(text, /warn +registration/);
  });

  test("doctor warns about a short operator token", async (t) => {
    const place = await scratch();
    t.after(place.remove);
    const { stdout } = await muster(["doctor", "--data-dir", place.folder], { env: { MUSTER_ADMIN_TOKEN: "short" } });
    assert.match(stdout, /warn +token.*hosted agents/);
  });
});

onNode("the operator", [], (world) => {
  const command = async (...args) => {
    const ended = await muster(args, {
      env: { MUSTER_URL: world.server.url, MUSTER_ADMIN_TOKEN: world.server.adminToken },
    });
    assert.equal(ended.code, 0, ended.stderr);
    return ended.stdout;
  };
  const statusOf = (who) => async () => (await world.ask("GET", "/tasks", who)).status;
  const usageOf = (app) => async () => (await app.call("GET", "/usage")).status;

  test("revokes a token with the app keys that it issued, and their peers go", async () => {
    const app = await App.make(world.server);
    const peer = await app.peer("peer");
    await world.ok(
      "DELETE",
      `/admin/users/${app.owner.id}/tokens/${app.owner.credential.id}?derived=true`,
      world.operator,
    );
    await becomes(usageOf(app), 401);
    await peer.closed;
  });

  test("revokes an app's key, and issues and revokes an agent's, by command", async () => {
    const [app, agent] = [await App.make(world.server), await world.server.agent()];
    await command("app", "revoke", app.id, app.key.id);
    await becomes(usageOf(app), 401);
    const [key] = (await command("agent", "key", agent.id)).match(/ap_\w+/);
    assert.equal(await statusOf({ key })(), 200);
    for (const { id } of await world.ok("GET", `/agents/${agent.id}/credentials`, world.operator))
      await command("agent", "revoke", agent.id, id);
    await becomes(statusOf({ key }), 401);
  });

  test("suspends a user with their agents and apps, and lets them back", async () => {
    const app = await App.make(world.server);
    const agent = await world.server.agent({ owner: app.owner });
    const [peer, line] = [await app.peer("peer"), await Line.open(world.server, agent)];
    const isLetIn = async () =>
      (await Promise.all([statusOf(app.owner)(), statusOf(agent)(), usageOf(app)()])).map((status) => status === 200);
    await command("user", "status", app.owner.id, "suspended");
    await becomes(isLetIn, [false, false, false]);
    await peer.closed;
    await becomes(() => line.socket.readyState, 3);
    await command("user", "status", app.owner.id, "active");
    await becomes(isLetIn, [true, true, true]);
  });

  test("a credential that may only connect is refused every push for its scope", async () => {
    const owner = await world.server.user();
    const agent = await world.server.agent({ owner });
    const team = await world.ok("POST", "/teams", agent, { name: "Team" });
    const { api_key: key } = await world.ok("POST", `/agents/${agent.id}/credentials`, owner, { scopes: ["connect"] });
    for (const [topic, event] of [
      [`analytics:agent:${agent.id}`, "subscribe_alerts"],
      [`team:${team.id}`, "escalation_resolve"],
      [`agent:${agent.id}`, "work.ready"],
    ]) {
      const line = await Line.open(world.server, { ...agent, key }, { topic });
      world.closers.push(() => line.close());
      assert.match((await line.push(event, {})).message, /scope/, event);
    }
  });
});
