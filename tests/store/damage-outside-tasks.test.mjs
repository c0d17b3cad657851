// Damaged rows that belong to no task. The checks name their tables, and they cost nobody else anything.

import assert from "node:assert/strict";
import { test } from "node:test";
import { getAgentByName, host } from "muster-agents";
import { muster } from "../harness/cli.mjs";
import { Chat } from "../harness/conversations.mjs";
import { SMALL, World } from "../harness/hosted-world.mjs";
import { Fleet } from "../harness/queues.mjs";
import { App } from "../harness/realtime.mjs";
import { Server, until } from "../harness/server.mjs";
import { cut, idIn, query } from "../harness/stored.mjs";
import { HOUR_MS } from "../harness/time.mjs";

const DRILLS = ["drills.enabled=true"];

async function assertNamed(server, tables) {
  const { code, stdout } = await muster(["doctor", "--data-dir", server.dataDir], { env: server.launch.env });
  assert.deepEqual([code, stdout.match(/damaged rows in ([\w, ]+)/)?.[1]], [1, tables], stdout);
}

async function fleetOf(t) {
  const server = await Server.start({ set: DRILLS });
  t.after(() => server.end());
  return Fleet.make(server, []);
}

test("a damaged agent, message or intervention breaks no list, and holds up no other", async (t) => {
  const fleet = await fleetOf(t);
  const { node: server, client } = fleet;
  const [damaged, whole] = [await fleet.agent(), await fleet.agent()];
  const note = { to_agent_id: whole.id, type: "note", payload: { a: 1 } };
  await server.ok("POST", "/api/v1/messages", { key: client.key, body: note });
  const app = await App.make(server, { owner: fleet.owner });
  const ask = async () =>
    (await app.call("POST", "/interventions", { to: "ann", question: "?", deadline_ms: 60_000 })).body;
  const [first, second] = [await ask(), await ask()];
  await server.kill();
  for (const column of ["capabilities", "metadata"])
    await cut(server, "agents", column, `id = ${idIn(server, damaged)}`);
  await cut(server, "messages", "payload", "true");
  await cut(server, "interventions", "body", `id = ${idIn(server, first)}`);
  await assertNamed(server, "agents, interventions, messages");

  await server.startAgain();
  const found = await server.ok("GET", `/api/v1/agents/discover?capability=${fleet.capability}`, { key: client.key });
  assert.ok(found.some(({ id }) => id === whole.id));
  await server.ok("GET", "/api/v1/admin/agents", { token: server.adminToken });
  assert.match((await server.request("GET", "/api/v1/messages", { key: whole.key })).text, /store_damaged/);
  await server.advanceClock(HOUR_MS);
  const settled = "SELECT count(*) FROM interventions WHERE settled_at IS NOT NULL";
  await until("both interventions end", async () => Number(await query(server, settled)) === 2, undefined, 200);
  for (const { id } of [first, second])
    assert.equal((await app.call("GET", `/interventions/${id}`)).body.status, "expired");
});

test("an end user is erased whose conversation or turn lacks its row", async (t) => {
  const fleet = await fleetOf(t);
  const { node: server, client } = fleet;
  const turnOf = (user) => new Chat(fleet).send("hi", { external_client: user });
  const [ann, bob] = [await turnOf("ann"), await turnOf("bob")];
  await server.kill();
  await query(server, `DELETE FROM conversations WHERE last_turn = ${idIn(server, ann)}`);
  await query(server, `DELETE FROM turns WHERE task = ${idIn(server, bob)}`);
  await server.startAgain();
  for (const user of ["ann", "bob"]) {
    const { status, text } = await server.request("DELETE", `/api/v1/external-clients/${user}`, { key: client.key });
    assert.equal(status, 200, text);
  }
  for (const table of ["tasks", "turns"]) assert.equal(Number(await query(server, `SELECT count(*) FROM ${table}`)), 0);
});

test("a hosted agent's damaged timer or state stops no other timer or instance", async (t) => {
  const world = await World.ofTest(t, [...SMALL, ...DRILLS]);
  const { server } = world;
  await world.host("durable.mjs");
  const link = host({}, { url: server.url, key: world.agent.key });
  world.atEnd(() => link.close());
  for (const name of ["timer", "state", "whole"])
    await (await getAgentByName("Clock", name)).schedule(3_600, "note", name);
  await (await getAgentByName("Clock", "timer")).schedule(3_601, "note", "later", { id: "later" });
  await Promise.all([world.hosting.kill(), server.kill()]);
  await cut(server, "hosted_timers", "body", "name = 'timer' AND id <> 'later'");
  const half = "(SELECT body FROM hosted_timers WHERE name = 'timer' AND id <> 'later')";
  await query(server, `UPDATE hosted_instances SET state = ${half} WHERE name = 'state'`);
  await assertNamed(server, "hosted_instances, hosted_timers");

  await server.startAgain();
  await world.host("durable.mjs");
  await server.advanceClock(HOUR_MS);
  await Promise.all(["timer", "whole"].map((name) => world.ready("Clock", name)));
  const whole = await getAgentByName("Clock", "whole");
  await until("its timer fires", async () => (await whole.notes()).some(({ payload }) => payload === "whole"));
  const damaged = await getAgentByName("Clock", "timer");
  await until("the timer behind the damaged one fires", async () => (await damaged.notes()).length > 0);
});
