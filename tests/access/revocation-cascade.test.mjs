// What was made with a credential ends with it: webhooks, sessions, and the keys it has issued.

import assert from "node:assert/strict";
import http from "node:http";
import { after, before, describe, test } from "node:test";
import { deliveriesSent, list } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { join } from "../harness/phoenix.mjs";
import { credentialOf, restAt } from "../harness/rest.mjs";
import { Server, until } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

const SETTINGS = [
  ...ROOMY,
  'webhooks.allow_private=["127.0.0.0/8"]',
  "webhooks.poll_ms=50",
  "webhooks.retry_base_ms=100",
  "drills.enabled=true",
  "alerts.every_ms=200",
];

/** An HTTP server that notes the events it is sent. */
async function receiver() {
  const heard = [];
  const server = http.createServer(async (request, response) => {
    const parts = [];
    for await (const part of request) parts.push(part);
    heard.push(JSON.parse(Buffer.concat(parts)));
    response.writeHead(200).end();
  });
  await new Promise((resolve) => server.listen(0, "127.0.0.1", resolve));
  return {
    heard,
    url: `http://127.0.0.1:${server.address().port}/`,
    of: (task) => heard.filter(({ data }) => data.task?.id === task.id).length,
    end: () => (server.closeAllConnections(), new Promise((resolve) => server.close(resolve))),
  };
}

describe("what was made with a credential", () => {
  const connections = new Connections();
  const receivers = [];
  let server;

  const { ok } = restAt(() => server);
  const status = async (who) => (await server.request("GET", "/api/v1/tasks", credentialOf(who))).status;
  const hook = async (who) => {
    const one = await receiver();
    receivers.push(one);
    return Object.assign(one, {
      webhook: await ok("POST", "/webhooks", who, { url: one.url, events: ["task.created"] }),
    });
  };
  const key = async (who, agent) => {
    const { api_key, credential } = await ok("POST", `/agents/${agent.id}/credentials`, who, {});
    return { key: api_key, ...credential };
  };
  const operator = () => ({ token: server.adminToken });

  before(async () => (server = await Server.start({ set: SETTINGS })));
  after(async () => {
    for (const one of receivers) await one.end();
    await connections.close();
    await server?.end();
  });

  test("a revoked key takes its webhooks along, its sessions' and those of the keys it has issued", async () => {
    const owner = await server.user("Owner");
    const [agent, provider] = [await server.agent({ owner }), await server.agent()];
    const stolen = await key(agent, agent);
    const { token } = await ok("POST", "/auth/authenticate", stolen);
    const issued = await key({ token }, agent);
    assert.equal(issued.made_by, stolen.id, "a session counts as its key");
    const own = await hook(agent);
    const gone = [await hook(stolen), await hook({ token }), await hook(issued)];
    const listed = await ok("GET", "/webhooks", owner);
    assert.deepEqual(
      listed.map(({ id, agent_id, maker_known }) => [id, agent_id, maker_known]),
      [own, ...gone].map(({ webhook }) => [webhook.id, agent.id, true]),
    );
    assert.deepEqual(listed.map((one) => one.made_by).slice(1), [stolen.id, stolen.id, issued.id]);
    const before = await server.task(agent, provider);
    await until("all are told", () => [own, ...gone].every((one) => one.of(before) === 1));

    const socket = await connections.socket(server, "/socket/agent", issued.key);
    assert.equal((await join(socket.channel(`agent:${agent.id}`, {}))).status, "ok");
    const closed = new Promise((resolve) => socket.onClose(resolve));
    const revoked = await ok("DELETE", `/agents/${agent.id}/credentials/${stolen.id}`, owner);
    assert.equal(revoked.credentials.length, 3);
    assert.deepEqual(
      revoked.removed_webhooks,
      gone.map(({ webhook }) => webhook.id),
    );
    await until("the removal is logged", () => server.logs.includes("revoking a credential removes its webhooks"));
    await closed;
    for (const who of [stolen, { token }, issued]) assert.equal(await status(who), 401);
    const later = await server.task(agent, provider);
    await until("the owner's own goes on", () => own.of(later) === 1);
    await deliveriesSent(server);
    assert.deepEqual(
      gone.map((one) => one.of(later)),
      [0, 0, 0],
    );
    assert.deepEqual(
      (await ok("GET", "/webhooks", owner)).map((one) => one.id),
      [own.webhook.id],
    );
    const keys = await ok("GET", `/agents/${agent.id}/credentials`, owner);
    assert.deepEqual(
      keys.filter((one) => !one.revoked_at).map((one) => one.made_by),
      [owner.credential.id],
      "who registered the agent",
    );
  });

  test("rotation hands webhooks and keys to the new key, whose end is theirs", async () => {
    const [agent, provider] = [await server.agent(), await server.agent()];
    const issued = await key(agent, agent);
    const kept = await hook(agent);
    const { api_key, credential, ...preserved } = await ok("POST", "/auth/rotate-key", agent, {});
    assert.deepEqual(preserved, { surviving_keys: [issued.id], webhooks_to_review: [kept.webhook.id] });
    const next = { key: api_key, id: agent.id };
    const task = await server.task(next, provider);
    await until("it goes on", () => kept.of(task) === 1);
    assert.equal(await status(issued), 200);
    assert.equal((await ok("GET", "/webhooks", next))[0].made_by, credential.id);
    await ok("DELETE", `/agents/${agent.id}/credentials/${credential.id}`, issued);
    assert.deepEqual([await status(next), await status(issued)], [401, 401]);
    const orphans = (await ok("GET", "/webhooks?limit=100", operator())).filter((one) => one.agent_id === agent.id);
    assert.deepEqual(orphans, []);
  });

  test("a token takes agents' keys along when that is asked, in the query or in the body", async () => {
    const owner = await server.user("Owner");
    const revoke = (token, query, body) =>
      server.ok("DELETE", `/api/v1/admin/users/${owner.id}/tokens/${token.credential.id}${query}`, {
        token: server.adminToken,
        body,
      });
    for (const [query, body] of [
      ["?derived=true", undefined],
      ["", { derived: true }],
    ]) {
      const token = await ok("POST", `/admin/users/${owner.id}/tokens`, operator(), {});
      const agent = await server.agent({ owner: token });
      const issued = await key(agent, agent);
      const own = await hook(token);
      assert.deepEqual((await revoke(token, "")).credentials, [token.credential.id]);
      assert.deepEqual([await status(agent), await status(issued)], [200, 200]);
      assert.ok(
        !(await ok("GET", "/webhooks", owner)).some((one) => one.id === own.webhook.id),
        "its webhooks are its own",
      );
      assert.equal((await revoke(token, query, body)).credentials.length, 3);
      assert.deepEqual([await status(agent), await status(issued)], [401, 401]);
    }
  });

  test("revoking a token names the keys that survive it", async () => {
    const owner = await server.user("Owner");
    const token = await ok("POST", `/admin/users/${owner.id}/tokens`, operator(), {});
    const agent = await server.agent({ owner: token });
    await key(agent, agent);
    await server.agent({ owner });
    const app = await ok("POST", "/apps", token, { name: "shop" });
    await ok("POST", `/apps/${app.id}/keys`, token, { type: "secret" });
    const agentKeys = (await ok("GET", `/agents/${agent.id}/credentials`, owner)).map(({ id }) => id);

    const env = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken };
    const revoke = (...flags) => muster(["token", "revoke", owner.id, token.credential.id, ...flags], { env });
    const plain = await revoke();
    const { surviving_keys } = JSON.parse(plain.stdout);
    assert.deepEqual(surviving_keys.slice(1), agentKeys.toSorted());
    assert.match(plain.stderr, /still work \(3 .*--derived/);

    const derived = await revoke("--derived");
    const response = JSON.parse(derived.stdout);
    assert.deepEqual(response.credentials.slice(1).toSorted(), surviving_keys.toSorted());
    assert.deepEqual([response.surviving_keys, derived.stderr], [undefined, ""]);
  });

  test("a ban ends an agent's webhooks; a suspension makes them pause", async () => {
    const owner = await server.user("Owner");
    const [agent, client] = [await server.agent({ owner }), await server.agent()];
    const [own, owners] = [await hook(agent), await hook(owner)];
    const say = (status) => ok("PUT", `/admin/agents/${agent.id}/status`, operator(), { status });
    const order = async (status) => {
      // Before it is stopped: nobody can give it anything afterwards.
      const task = await server.task(client, agent);
      await until("the owner is told", () => owners.of(task) === 1);
      await until(`the agent is told while it is ${status}`, () => own.of(task) === 1);
    };
    await order("active");
    await say("suspended");
    assert.equal((await ok("GET", "/webhooks", owner)).length, 2);
    await say("active");
    await order("active again");
    await say("banned");
    await say("active");
    const later = await server.task(client, agent);
    await until("the owner is told", () => owners.of(later) === 1);
    await deliveriesSent(server);
    assert.equal(own.of(later), 0);
    assert.deepEqual(
      (await ok("GET", "/webhooks", owner)).map((one) => one.user_id),
      [owner.id],
    );
  });

  test("the operator sees and removes every webhook, an owner those of their agents", async () => {
    const [owner, other] = [await server.user("Owner"), await server.user("Other")];
    const [agent, stranger] = [await server.agent({ owner }), await server.agent()];
    const [one, two] = [await hook(agent), await hook(stranger)];
    const ids = async (who) => (await ok("GET", "/webhooks", who)).map(({ id }) => id);
    assert.deepEqual([await ids(owner), await ids(other)], [[one.webhook.id], []]);
    assert.ok((await ids(operator())).includes(two.webhook.id));
    const tried = await ok("POST", `/webhooks/${one.webhook.id}/test`, owner);
    await until("the trial arrives", () => one.heard.some(({ id }) => id === tried.delivery_id));
    await until(
      "it is in the log",
      async () => (await ok("GET", `/webhooks/${one.webhook.id}/deliveries`, operator())).length > 0,
    );
    const refused = await server.request("DELETE", `/api/v1/webhooks/${two.webhook.id}`, { token: owner.token });
    assert.equal(refused.status, 404);
    await ok("DELETE", `/webhooks/${one.webhook.id}`, owner);
    await ok("DELETE", `/webhooks/${two.webhook.id}`, operator());
    assert.deepEqual([await ids(agent), await ids(stranger)], [[], []]);
  });

  test("a webhook outlives its credential's expiry, and ends when that credential's issuer is revoked", async () => {
    const [agent, provider] = [await server.agent(), await server.agent()];
    const issuer = await key(agent, agent);
    const expires_at = new Date(Date.now() + 3_600_000).toISOString();
    const { api_key } = await ok("POST", `/agents/${agent.id}/credentials`, issuer, { expires_at });
    const outliving = await hook({ key: api_key });
    assert.equal(outliving.webhook.expires_at, null);
    const isAlerted = async () =>
      (await list(server, operator(), "alerts")).some(
        (alert) => alert.type === "webhook_maker_expired" && alert.agent?.id === agent.id,
      );
    assert.equal(await isAlerted(), false);

    // The purge deletes this credential, which has no webhook.
    const { credential: unused } = await ok("POST", `/agents/${agent.id}/credentials`, agent, { expires_at });
    await server.advanceClock(32 * 86_400_000, { purge: true });
    const credentials = () => ok("GET", `/agents/${agent.id}/credentials`, agent);
    await until("the purge has run", async () => !(await credentials()).some(({ id }) => id === unused.id));
    const task = await server.task(agent, provider);
    await until("the webhook goes on", () => outliving.of(task) === 1);
    await until("the alert is raised", isAlerted);

    await ok("DELETE", `/agents/${agent.id}/credentials/${issuer.id}`, agent);
    assert.deepEqual(await ok("GET", "/webhooks", agent), []);
    await until("the alert clears", async () => !(await isAlerted()));
  });
});
