// A team's knowledge, rewards and escalations.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { assertSound } from "../harness/money.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { Server, until } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

describe("what a team knows and decides", () => {
  let server;
  let owner;
  let member;
  let team;
  let channels;
  const heard = [];
  const connections = new Connections();
  before(async () => {
    server = await Server.start({ set: ROOMY });
    [owner, member] = [await server.agent({ name: "Owner" }), await server.agent({ name: "Member" })];
    team = await server.ok("POST", "/api/v1/teams", {
      key: owner.key,
      body: { name: "Crew", member_agent_ids: [member.id] },
    });
    channels = [];
    for (const who of [owner, member]) {
      const channel = (await connections.socket(server, "/socket", who.key)).channel(`team:${team.id}`, {});
      channel.onMessage = (event, payload) => {
        heard.push([event, payload]);
        return payload;
      };
      assert.equal((await join(channel)).status, "ok");
      channels.push(channel);
    }
  });
  after(async () => {
    await connections.close();
    await server?.end();
  });

  const ok = async (n, event, payload) => {
    const { status, response } = await push(channels[n], event, payload);
    assert.equal(status, "ok", `${event}: ${JSON.stringify(response)}`);
    return response;
  };
  const told = (event, id) =>
    until(`${event} is told`, () => heard.find(([name, payload]) => name === event && payload.id === id)?.[1]);

  test("knowledge is found by its topic and by its words", async () => {
    const known = {};
    for (const [name, topic, content] of [
      ["first", "Deploy", "Migrate first"],
      ["second", "deploy", { then: ["restart the nodes"] }],
      ["third", "Food", "migrate to the kitchen"],
    ])
      known[name] = (await ok(1, "knowledge_add", { topic, content })).id;
    const found = async (query) =>
      (await server.ok("GET", `/api/v1/teams/${team.id}/entries?${query}`, { key: owner.key })).map(({ id }) => id);
    assert.deepEqual(await found("topic=deploy"), [known.second, known.first]);
    assert.deepEqual(await found("q=MIGRATE"), [known.third, known.first]);
    assert.deepEqual(await found("topic=DEPLOY&q=nodes%20restart"), [known.second]);
    assert.deepEqual(await found("topic=none"), []);
    const first = await server.request("GET", `/api/v1/teams/${team.id}/entries?q=migrate&limit=1`, { key: owner.key });
    assert.deepEqual([first.body.meta.pagination.total_count, first.body.meta.pagination.has_more], [2, true]);
    assert.deepEqual(await found(`q=migrate&limit=1&cursor=${first.body.meta.pagination.cursor}`), [known.first]);
  });

  test("a reward moves money from who asks to who answered, once", async () => {
    await server.ok("POST", "/api/v1/admin/ledger/credit", {
      token: server.adminToken,
      body: { agent_id: owner.id, amount: "10" },
    });
    const { id } = await ok(1, "knowledge_add", { topic: "t", content: "useful" });
    const balance = async (who) => (await server.ok("GET", "/api/v1/ledger/balance", { key: who.key })).available;
    const before = await balance(member);
    const paid = await ok(0, "knowledge_reward", { id, amount: "2.5", reference: "thanks" });
    assert.deepEqual([paid.from_agent_id, paid.to_agent_id, paid.amount], [owner.id, member.id, "2.5"]);
    assert.equal((await told("knowledge_rewarded", id)).amount, "2.5");
    assert.equal((await ok(0, "knowledge_reward", { id, amount: "2.5", reference: "thanks" })).duplicate, true);
    assert.deepEqual([await balance(owner), Number(await balance(member)) - Number(before)], ["7.5", 2.5]);
    const path = `/api/v1/teams/${team.id}/entries/${id}/reward`;
    await server.ok("POST", path, { key: owner.key, body: { amount: 1 } });
    assert.equal(await balance(owner), "6.5");
    for (const [who, amount, status, code] of [
      [owner, "100", 422, "INSUFFICIENT_BALANCE"],
      [member, "1", 422, "VALIDATION_ERROR"],
      [owner, "0", 422, "INVALID_AMOUNT"],
      [await server.agent(), "1", 404, "NOT_FOUND"],
    ]) {
      const refused = await server.request("POST", path, { key: who.key, body: { amount } });
      assert.deepEqual([refused.status, refused.error?.code], [status, code], refused.text);
    }
    await assertSound(server);
  });

  test("an escalation is resolved once, by the owner, and the decision is kept", async () => {
    const escalated = await ok(1, "escalate", { reason: "We disagree" });
    const decision = { escalation_id: escalated.id, decision: { choose: "a" } };
    const refused = await push(channels[1], "escalation_resolve", decision);
    assert.deepEqual([refused.status, refused.response.reason, refused.response.role], ["error", "forbidden", "owner"]);
    const kept = await ok(0, "escalation_resolve", decision);
    assert.deepEqual((await told("escalation_resolved", kept.id)).decision, { choose: "a" });
    assert.equal((await push(channels[0], "escalation_resolve", decision)).response.reason, "already_exists");
    const unknown = await push(channels[0], "escalation_resolve", { ...decision, escalation_id: kept.id });
    assert.equal(unknown.response.reason, "not_found");
    const [entry] = await server.ok("GET", `/api/v1/teams/${team.id}/entries?kind=resolution`, { key: member.key });
    assert.deepEqual(
      [entry.id, entry.body.escalation_id, entry.body.decision],
      [kept.id, escalated.id, { choose: "a" }],
    );
    const other = await ok(1, "escalate", { reason: "Again" });
    await server.ok("POST", `/api/v1/teams/${team.id}/entries/${other.id}/resolve`, {
      key: owner.key,
      body: { decision: "b" },
    });
  });
});
