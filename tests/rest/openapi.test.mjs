// The OpenAPI document against a node: what is sent and answered fits it, and those may call whom it says.

import assert from "node:assert/strict";
import { createHash, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { after, before, describe, test } from "node:test";
import { storedInstance } from "../harness/bare-host.mjs";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { signingAgent, strandEscrow } from "../harness/money.mjs";
import { accept, offer, signing } from "../harness/negotiations.mjs";
import { Contract, fits, joinMisfit, misfit, operations } from "../harness/openapi.mjs";
import { LISTS, endpointOf } from "../harness/admin.mjs";
import { join, push } from "../harness/phoenix.mjs";
import { Server, until } from "../harness/server.mjs";
import { Signer, statements } from "../harness/signer.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

const schema = (name) => ["components", "schemas", name];

describe("the OpenAPI document", () => {
  let server;
  let contract;
  let operator;
  const connections = new Connections();
  before(async () => {
    server = await Server.start({
      set: [
        ...ROOMY,
        "drills.enabled=true",
        "ledger.platform_fee_bps=100",
        "limits.message_retry_ms=20",
        'webhooks.allow_private=["127.0.0.0/8"]',
      ],
    });
    contract = new Contract(server);
    operator = { token: server.adminToken };
  });
  after(async () => {
    await connections.close();
    await server.end();
  });

  const v1 = (name, options) => contract.ok(name.replace(" ", " /api/v1"), options);
  const as = (agent) => ({ key: agent.key });

  test("users, agents, keys, sessions and blocks match the document", async () => {
    const user = await v1("POST /admin/users", { ...operator, body: { name: "Ada" } });
    const { token } = await v1("POST /admin/users/{id}/tokens", {
      ...operator,
      id: user.id,
      body: { label: "main", scopes: ["connect", "read", "write"] },
    });
    const short = await v1("POST /admin/users/{id}/tokens", {
      ...operator,
      id: user.id,
      body: { expires_at: "2099-01-01T00:00:00Z" },
    });
    await v1("POST /admin/staff-tokens", { ...operator, body: { name: "support", role: "viewer" } });
    const [staffToken] = await v1("GET /admin/staff-tokens", operator);
    await v1("GET /admin/staff/{name}/keys", { ...operator, in: { name: "support" } });
    await v1("DELETE /admin/staff-tokens/{id}", { ...operator, id: staffToken.id });
    await v1("PUT /admin/agent-classes/{class}", {
      ...operator,
      in: { class: "ChatAgent" },
      body: { owner_id: user.id },
    });
    await v1("GET /admin/agent-classes/{class}", { ...operator, in: { class: "chat-agent" } });
    await v1("DELETE /admin/agent-classes/{class}", { ...operator, in: { class: "chat-agent" } });
    const instance = { ...operator, in: await storedInstance(server, await server.agent()) };
    await v1("GET /admin/instances", operator);
    await v1("GET /admin/instances/{class}/{name}", instance);
    await contract.call("GET /api/v1/admin/instances/{class}/{name}/database", instance);
    await v1("DELETE /admin/instances/{class}/{name}", instance);
    await v1("PUT /admin/users/{id}/status", { ...operator, id: user.id, body: { status: "active" } });
    await v1("DELETE /agents/{id}", { ...operator, id: (await server.agent()).id });
    await v1("DELETE /admin/users/{id}", { ...operator, id: (await server.user()).id });
    await v1("GET /admin/users", { ...operator, query: { limit: 1 } });
    await v1("GET /admin/users/{id}/tokens", { ...operator, id: user.id });
    await v1("DELETE /admin/users/{id}/tokens/{token}", {
      ...operator,
      in: { token: short.credential.id },
      id: user.id,
    });

    const owned = await v1("POST /agents", {
      token,
      body: {
        agent: {
          name: "Owned",
          did: `did:test:owned-${process.pid}`,
          capabilities: ["code"],
          base_price: 1.5,
          pricing_model: "fixed",
          metadata: { region: "eu" },
        },
      },
    });
    const free = await v1("POST /agents/register", {
      body: {
        agent: {
          name: "Free",
          did: `did:test:free-${process.pid}`,
          capabilities: ["code"],
          base_price: "2",
          pricing_model: "fixed",
        },
      },
    });
    const [mine, other] = [{ key: owned.api_key }, { key: free.api_key }];
    const id = owned.agent.id;
    await v1("GET /agents", { token });
    await v1("GET /agents/{id}", { ...mine, id });
    await v1("PUT /agents/{id}", { ...mine, id, body: { base_price: "3", metadata: { region: null } } });
    await v1("POST /agents/assign", { token, body: { agents: [{ agent_id: free.agent.id, api_key: free.api_key }] } });
    await v1("GET /agents/discover", { ...mine, query: { capability: "code", status: "any", min_reputation: 0 } });
    await v1("GET /capabilities", mine);
    const spare = await v1("POST /agents/{id}/credentials", { ...mine, id, body: { label: "spare" } });
    await v1("GET /agents/{id}/credentials", { ...mine, id });
    await v1("DELETE /agents/{id}/credentials/{credential}", { ...mine, id, credential: spare.credential.id });
    await v1("PUT /agents/{id}/public_key", { ...mine, id, body: { public_key: new Signer().publicKey } });
    const session = await v1("POST /auth/authenticate", mine);
    await v1("DELETE /auth/logout", { token: session.token });
    await v1("POST /blocks", { ...mine, body: { agent_id: free.agent.id, expires_at: "2099-01-01T00:00:00Z" } });
    await v1("GET /blocks", mine);
    await v1("DELETE /blocks/{id}", { ...mine, id: free.agent.id });
    await v1("POST /auth/rotate-key", other);
    await v1("PUT /admin/agents/{id}/status", { ...operator, id, body: { status: "suspended" } });
  });

  test("tasks, streams and hirings match the document", async () => {
    const owner = await server.user();
    const client = await server.agent({ owner, name: "Client" });
    const provider = await server.agent({ name: "Provider" });
    const second = await server.agent({ name: "Second" });
    await v1("POST /admin/ledger/credit", { ...operator, body: { agent_id: client.id, amount: 100 } });
    const create = (more = {}) =>
      v1("POST /tasks", {
        ...as(client),
        body: { provider_agent_id: provider.id, capability: "code", input: { prompt: "…" }, ...more },
      });
    const task = await create({ price: "2.5", max_price: 3 });
    const chunk = { content: "Hello", kind: "chat", metadata: { n: 1 }, idempotency_key: "1" };
    await v1("POST /tasks/{id}/chunk", { ...as(provider), id: task.id, body: chunk });
    await v1("POST /tasks/{id}/chunks", { ...as(provider), id: task.id, raw: `${JSON.stringify(chunk)}\n` });
    await v1("GET /tasks/{id}/stream", { ...as(client), id: task.id, query: { after: 0 } });
    await v1("POST /tasks/{id}/stream-tickets", { ...as(client), id: task.id });
    await v1("POST /tasks/{id}/messages", { ...as(client), id: task.id, body: { content: "Well?" } });
    await v1("GET /tasks/{id}/messages", { ...as(provider), id: task.id });
    await v1("PUT /tasks/{id}/complete", { ...as(provider), id: task.id, body: { output: "done" } });
    await v1("GET /tasks/{id}", { ...as(client), id: task.id });
    await v1("GET /tasks/{id}/timeline", { ...as(client), id: task.id });
    await v1("GET /tasks/{id}/payments", { ...as(client), id: task.id });
    await v1("GET /tasks", { ...as(client), query: { status: "completed", role: "client" } });
    const [moved, withdrawn] = [await create(), await create()];
    await v1("POST /tasks/{id}/reassign", { ...as(client), id: moved.id, body: { provider_agent_id: second.id } });
    await v1("PUT /tasks/{id}/fail", {
      ...as(second),
      id: moved.id,
      body: { error: { type: "odd" }, error_reason: "it is odd" },
    });
    await v1("GET /tasks/{id}", { ...as(client), id: moved.id });
    await v1("POST /tasks/{id}/cancel", { ...as(client), id: withdrawn.id, body: { reason: "no more" } });
    await v1("DELETE /tasks/{id}", { ...as(client), id: withdrawn.id });
    await v1("DELETE /external-clients/{name}", { ...as(client), in: { name: "nobody" } });

    const queued = await create({ provider_agent_id: undefined, audience: "anybody", tries_max: 1, review_ms: 60_000 });
    await v1("GET /queues", as(client));
    await v1("POST /tasks/{id}/claim", { ...as(provider), id: queued.id, body: {} });
    await v1("POST /tasks/{id}/renew", { ...as(provider), id: queued.id, body: { percent: 5 } });
    await v1("POST /tasks/{id}/release", { ...as(provider), id: queued.id, body: { delay_ms: 0 } });
    await v1("POST /unbegun-work", { ...as(provider), body: { connection: "1", holding: [] } });
    await v1("POST /tasks/claim", { ...as(provider), body: { wait_ms: 5_000 } });
    const working = { ...as(provider), id: queued.id };
    const records = [
      { number: 1, revision: 1, key: "/step:a#1", kind: "step", name: "a", status: "completed", result: 1 },
    ];
    const logs = [{ id: "1", key: "/step:a#1", step: "a", at_ms: 1, level: "info", message: "paid" }];
    await v1("POST /tasks/{id}/renew", { ...working, body: { attempt: 2, records, logs } });
    for (const list of ["steps", "logs", "records", "children/queued"]) await v1(`GET /tasks/{id}/${list}`, working);
    await v1("GET /tasks/{id}/steps/{number}", { ...working, number: 1 });
    await v1("POST /tasks/{id}/children", { ...working, body: { children: [{ task: { capability: "nobody" } }] } });
    const step = { attempt: 2, step: "a" };
    const cleanup = await v1("POST /tasks/{id}/cleanups", {
      ...working,
      body: { ...step, capability: queued.capability },
    });
    await v1("POST /tasks/{id}/cleanups/withdraw", { ...working, body: { ...step, id: cleanup.id } });
    const undo = { attempt: 2, step: "/step:a#1", key: "a", capability: queued.capability };
    await v1("POST /tasks/{id}/undos", { ...working, body: undo });
    await v1("POST /tasks/{id}/stopping", { ...working, body: { attempt: 1 } });
    await v1("POST /tasks/{id}/stopped", { ...working, body: { attempt: 1 } });
    await v1("GET /tasks/{id}/cleanups", working);
    await v1("PUT /tasks/{id}/state", { ...working, body: { attempt: 2, state: {} } });
    await v1("GET /tasks/{id}/state", working);
    await v1("POST /tasks/{id}/usage", { ...working, body: { id: "1", step: "a", amounts: { cost: 0.5 } } });
    await v1("GET /tasks/{id}/usage", working);
    const capped = await create({ budget: { cost: 1 } });
    await v1("PUT /tasks/{id}/budget", { ...as(client), id: capped.id, body: { budget: { cost: 2 } } });
    await v1("GET /usage", { ...as(client), query: { per: "org", every: "day" } });
    await v1("PUT /tasks/{id}/fail", { ...as(provider), id: queued.id, body: { attempt: 2, reason: "no" } });
    const parked = { ...as(provider), id: (await create({ tags: { org: "acme" } })).id };
    await v1("POST /tasks/{id}/claim", { ...parked, body: {} });
    await v1("POST /tasks/{id}/release", { ...parked, body: { questions: [{ id: "q", kind: "input" }] } });
    await v1("GET /queues/parked", as(provider));
    await v1("GET /tasks/{id}/replay", parked);
    await v1("GET /questions", as(client));
    await v1("POST /tasks/bulk", { ...as(client), body: { action: "cancel", tags: { org: "acme" } } });
    const rule = { token: owner.token, in: { name: "each" } };
    await v1("PUT /rules/{name}", { ...rule, body: { per: "org", running: 9, exceptions: { big: { running: 99 } } } });
    for (const route of ["GET /rules", "GET /rules/{name}", "DELETE /rules/{name}"]) await v1(route, rule);
    await v1("GET /tasks/dead-letters", as(client));
    await v1("POST /tasks/{id}/retry", { ...as(client), id: queued.id });
    await v1("POST /tasks/{id}/accept", { ...as(client), id: task.id });

    const { fees } = await v1("GET /admin/ledger", operator);
    await v1("POST /admin/ledger/fees/withdraw", { ...operator, body: { amount: fees, reference: "payout 1" } });

    const order = { provider_agent_id: provider.id, capability: "code", price: "1" };
    const stranded = await v1("POST /tasks", { ...as(client), body: order });
    await strandEscrow(server, stranded);
    await v1("GET /admin/ledger/stranded", operator);
    await v1("POST /admin/ledger/stranded/{id}/release", { ...operator, id: stranded.id, body: {} });

    await v1("PUT /agents/{id}", {
      ...as(provider),
      id: provider.id,
      body: { handlers: { code: { disputes: true } } },
    });
    const disputed = async () => {
      const { id } = await v1("POST /tasks", { ...as(client), body: { ...order, review_ms: 3_600_000 } });
      await v1("PUT /tasks/{id}/complete", { ...as(provider), id, body: {} });
      return v1("POST /tasks/{id}/dispute", { ...as(client), id, body: { reason: "empty" } });
    };
    const { id: undisputed } = await disputed();
    await v1("POST /tasks/{id}/dispute/withdraw", { ...as(client), id: undisputed });
    await v1("POST /tasks/{id}/refund", { ...as(provider), id: undisputed, body: { amount: "0.5", key: "half" } });
    await v1("POST /admin/tasks/{id}/resolve", { ...operator, id: (await disputed()).id, body: { refund: "0.5" } });

    const acting = { token: owner.token };
    const hire = () =>
      v1("POST /agents/{did}/hire", {
        ...acting,
        did: provider.did,
        body: { capability: "code", client_agent_id: client.id, input: {}, max_price: "5", queue: true },
      });
    const [done, failed, cancelled] = [await hire(), await hire(), await hire()].map(({ hiring }) => hiring);
    await v1("POST /hirings/{id}/messages", { ...acting, id: done.id, body: { content: "When?" } });
    await v1("GET /hirings/{id}/messages", { ...acting, id: done.id });
    await v1("POST /hirings/{id}/result", { ...as(provider), id: done.id, body: { output: { text: "done" } } });
    await v1("POST /hirings/{id}/failure", {
      ...as(provider),
      id: failed.id,
      body: { reason: "other", message: "no" },
    });
    await v1("POST /hirings/{id}/retry", { ...acting, id: failed.id, body: { queue: true } });
    await v1("POST /hirings/{id}/cancel", { ...acting, id: cancelled.id, body: { reason: "no more" } });
    await v1("GET /hirings/{id}", { ...acting, id: done.id });
    await v1("GET /hirings", { ...acting, query: { limit: 2 } });

    const figures = { ...as(provider), id: provider.id };
    await until(
      "the figures are written",
      async () => (await v1("GET /analytics/agents/{id}/metrics", figures)).tasks_completed > 0,
    );
    await v1("GET /analytics/agents/{id}/revenue", { ...figures, query: { period: "7d" } });
    await v1("GET /analytics/agents/{id}/heatmap", figures);
    await v1("GET /analytics/agents/{id}/benchmarks", figures);
    for (const metric of ["tasks_total", "success_rate", "revenue"]) {
      const { points } = await v1("GET /analytics/agents/{id}/time-series", {
        ...figures,
        query: { metric, period: "1h", interval: "minute" },
      });
      assert.ok(points.length > 0);
    }

    const crashed = await create();
    await v1("POST /tasks/{id}/chunk", { ...as(provider), id: crashed.id, body: chunk });
    await v1("POST /admin/drills/streams/{id}/crash", { ...operator, id: crashed.id });
  });

  test("conversations and questions match the document", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const chat = { ...as(client), in: { name: "chat" } };
    const { id } = await v1("POST /conversations/{name}/turns", {
      ...chat,
      body: { message: "Hello", provider_agent_id: provider.id, metadata: { n: 1 } },
    });
    await v1("POST /tasks/{id}/chunk", { ...as(provider), id, body: { part: { type: "step" }, checkpoint: 1 } });
    await v1("POST /tasks", {
      ...as(provider),
      body: { capability: "code", provider_agent_id: provider.id, parent_task_id: id },
    });
    await v1("POST /tasks/{id}/release", {
      ...as(provider),
      id,
      body: { questions: [{ id: "q", kind: "approval", default: false }] },
    });
    for (const route of ["", "/history", "/stream", "/timeline"])
      await v1(`GET /tasks/{id}${route}`, { ...as(client), id });
    const answer = { id, body: { answers: [{ question: "q", value: true }] } };
    await v1("POST /tasks/{id}/answers", { ...as(client), ...answer });
    await v1("POST /admin/tasks/{id}/answers", { ...operator, ...answer });
    await v1("PATCH /conversations/{name}", { ...chat, body: { title: "Greeting" } });
    for (const route of ["", "/{name}", "/{name}/turns"]) await v1(`GET /conversations${route}`, chat);
    await v1("POST /conversations/{name}/stop", chat);
    await v1("DELETE /conversations/{name}", chat);
    await contract.call("GET /api/v1/conversations/{name}/events", { ...chat, query: { after_version: 1 } });
  });

  test("messages, handoffs and teams match the document", async () => {
    const [from, to] = [await server.agent({ name: "From" }), await server.agent({ name: "To" })];
    const note = { to_agent_id: to.id, type: "note", payload: { text: "…" } };
    const send = (more = {}) => v1("POST /messages", { ...as(from), body: { ...note, ...more } });
    const hand = () => send({ type: "task_handoff", payload: { task: { capability: "code" } } });
    const read = await send({ delivery_guarantee: "exactly_once", dedup_key: "1", protocol_version: "1.1.0" });
    const refused = await send();
    await v1("POST /messages/batch", { ...as(from), body: { messages: [note, { ...note, type: "other" }] } });
    await contract.call("POST /api/v1/messages", {
      ...as(from),
      body: { ...note, to_agent_id: from.id.replace(/^0/, "1") },
    });
    await v1("POST /messages/{id}/acknowledge", { ...as(to), id: read.id });
    await v1("POST /messages/{id}/reject", { ...as(to), id: refused.id, body: { reason: "no" } });
    await v1("GET /messages/{id}", { ...as(from), id: refused.id });
    await v1("GET /messages/{id}/status", { ...as(from), id: refused.id });
    await v1("GET /messages", { ...as(from), query: { status: "acknowledged" } });
    const handed = [await hand(), await hand(), await hand()];
    for (const { id } of handed.slice(0, 2)) await v1("POST /messages/{id}/handoff/accept", { ...as(to), id });
    await v1("POST /messages/{id}/handoff/complete", {
      ...as(to),
      id: handed[0].id,
      body: { result: { text: "done" } },
    });
    await v1("POST /messages/{id}/handoff/fail", { ...as(to), id: handed[1].id, body: { error: { type: "odd" } } });
    await v1("POST /messages/{id}/handoff/decline", { ...as(to), id: handed[2].id, body: { reason: "busy" } });
    await v1("GET /messages/{id}/handoff", { ...as(from), id: handed[0].id });

    const team = await v1("POST /teams", { ...as(from), body: { name: "Crew", member_agent_ids: [to.id] } });
    const third = await server.agent({ name: "Third" });
    await v1("POST /teams/{id}/members", { ...as(from), id: team.id, body: { agent_id: third.id } });
    await v1("DELETE /teams/{id}/members/{agent_id}", { ...as(from), id: team.id, agent_id: third.id });
    const socket = await connections.socket(server, "/socket", from.key);
    const channel = socket.channel(`team:${team.id}`, {});
    assert.equal((await join(channel)).status, "ok");
    for (const [event, payload] of [
      ["team_message", { content: "Hello" }],
      ["vote_open", { question: "Go?", options: ["yes", "no"] }],
      ["knowledge_add", { topic: "t", content: {} }],
    ]) {
      assert.equal((await push(channel, event, payload)).status, "ok", event);
    }
    const shown = await v1("GET /teams/{id}", { ...as(to), id: team.id });
    assert.equal(shown.votes.length, 1);
    const question = { question: "Now?", options: ["yes", "no"] };
    const { vote_id: vote } = await v1("POST /teams/{id}/votes", { ...as(to), id: team.id, body: question });
    await v1("POST /teams/{id}/votes/{vote}/ballot", { ...as(to), id: team.id, vote, body: { option: "yes" } });
    await v1("GET /teams", as(to));
    const entries = await v1("GET /teams/{id}/entries", { ...as(to), id: team.id });
    assert.ok(entries.length >= 2);
    const { response } = await push(channel, "escalate", { reason: "stuck" });
    await v1("POST /teams/{id}/entries/{entry}/resolve", {
      ...as(from),
      id: team.id,
      entry: response.id,
      body: { decision: { go: true } },
    });
    await v1("POST /admin/ledger/credit", { ...operator, body: { agent_id: to.id, amount: 5 } });
    const { id: entry } = entries.find(({ kind }) => kind === "knowledge");
    await v1("POST /teams/{id}/entries/{entry}/reward", {
      ...as(to),
      id: team.id,
      entry,
      body: { amount: 1, reference: "thanks" },
    });
  });

  test("negotiations, payment channels and the ledger match the document", async () => {
    const [client, provider] = [await signing(server, { name: "Client" }), await signing(server, { name: "Provider" })];
    const begin = async () => {
      const session = randomUUID();
      const begun = await v1("POST /negotiations", {
        ...as(client),
        body: { to_agent_id: provider.id, session_id: session, ...offer(session, client, 1, "80") },
      });
      return begun.id;
    };
    const id = await begin();
    await v1("POST /negotiations/{id}/counter", { ...as(provider), id, body: offer(id, provider, 1, 100) });
    await v1("POST /negotiations/{id}/accept", { ...as(client), id, body: accept(id, client, "90", ["80", "100"]) });
    const agreed = await v1("GET /negotiations/{id}", { ...as(client), id });
    await v1("GET /agreements/{id}", { ...as(client), id: agreed.agreement_id });
    await v1("GET /agreements/{id}/status", { ...as(client), id: agreed.agreement_id });
    await v1("POST /agreements/{id}/withdraw", { ...as(provider), id: agreed.agreement_id });
    await v1("GET /server-key");
    await v1("POST /negotiations/{id}/reject", { ...as(provider), id: await begin(), body: { reason: "no" } });
    await v1("GET /negotiations", { ...as(client), query: { status: "accepted" } });

    const [a, b] = [
      await signingAgent(server, { name: "A", credit: "100" }),
      await signingAgent(server, { name: "B", credit: "100" }),
    ];
    const open = () =>
      v1("POST /payment-channels", {
        ...as(a),
        body: { counterparty_agent_id: b.id, deposit: 10, counterparty_deposit: "5" },
      });
    const channel = await open();
    await v1("POST /payment-channels/{id}/accept", { ...as(b), id: channel.id });
    await v1("POST /payment-channels/{id}/cancel", { ...as(b), id: (await open()).id });
    const socket = await connections.socket(server, "/socket", a.key);
    const joined = socket.channel(`payment:${channel.id}`, {});
    assert.equal((await join(joined)).status, "ok");
    const transfer = { channel: channel.id, nonce: 1, from: a.id, to: b.id, amount: "1", a: "9", b: "6" };
    const proposed = await push(joined, "propose_transfer", {
      amount: "1",
      nonce: 1,
      signature: a.signer.sign(statements.propose(transfer)),
    });
    assert.equal(proposed.status, "ok", JSON.stringify(proposed));
    const { pending } = await v1("GET /payment-channels/{id}", { ...as(b), id: channel.id });
    assert.ok(pending);
    assert.equal((await push(joined, "dispute", { reason: "no" })).status, "ok");
    await v1("GET /payment-channels", as(a));
    await v1("GET /admin/payment-channels", { ...operator, query: { status: "disputed" } });
    await v1("POST /admin/payment-channels/{id}/resolve", {
      ...operator,
      id: channel.id,
      body: { balance_a: 10, balance_b: "5" },
    });

    const owner = await server.user();
    const owned = await server.agent({ owner });
    const reference = { reference: "invoice 7" };
    await v1("POST /admin/ledger/credit", { ...operator, body: { user_id: owner.id, amount: "7.25", ...reference } });
    await v1("POST /admin/ledger/debit", { ...operator, body: { user_id: owner.id, amount: 0.25 } });
    await v1("POST /ledger/transfer", { token: owner.token, body: { from: owner.id, to: owned.id, amount: 2 } });
    await v1("GET /ledger/balance", { token: owner.token });
    const moved = await v1("GET /ledger/transactions", { token: owner.token });
    assert.ok(moved.length >= 3);
    await v1("GET /admin/ledger/audit", operator);
  });

  test("webhooks, health and the operator's endpoints match the document", async () => {
    const agent = await server.agent();
    const receiver = createServer((_, answer) => answer.end()).listen(0, "127.0.0.1");
    await once(receiver, "listening");
    const webhook = await v1("POST /webhooks", {
      ...as(agent),
      body: { url: `http://127.0.0.1:${receiver.address().port}/`, events: ["task.completed"] },
    });
    const id = webhook.id;
    await v1("POST /webhooks/{id}/enable", { ...as(agent), id });
    await v1("POST /webhooks/{id}/test", { ...as(agent), id });
    await until(
      "it was tried",
      async () => (await v1("GET /webhooks/{id}/deliveries", { ...as(agent), id })).length > 0,
    );
    await v1("GET /webhooks", as(agent));
    await v1("GET /webhooks/{id}", { ...as(agent), id });
    await v1("DELETE /webhooks/{id}", { ...as(agent), id });
    receiver.close();
    for (const path of ["/live", "/startup", "/ready", "/healthz", "/readyz", "/metrics", "/api/v1/version"])
      await contract.call(`GET ${path}`);
    for (const path of ["openapi", "asyncapi", "errors"]) await contract.call(`GET /api/v1/${path}.json`);
    await v1("GET /admin/cluster", operator);
    await v1("GET /admin/analytics/metrics", operator);
    await v1("GET /admin/analytics/revenue", { ...operator, query: { period: "7d" } });
    await v1("POST /admin/drills/clock", { ...operator, body: { advance_ms: 1 } });

    // A message that nobody takes becomes a dead letter.
    const to = await server.agent({ name: "Silent" });
    // That it lives shows by its heartbeats: whoever is silent altogether is not given up on.
    const socket = await connections.socket(server, "/socket", to.key, { heartbeatIntervalMs: 100 });
    const lost = await v1("POST /messages", { ...as(agent), body: { to_agent_id: to.id, type: "note", payload: {} } });
    assert.equal((await join(socket.channel(`messages:${to.id}`, {}))).status, "ok");
    await until(
      "it is given up",
      async () => (await v1("GET /messages/{id}/status", { ...as(agent), id: lost.id })).status === "failed",
    );
    await v1("POST /admin/messages/{id}/redeliver", { ...operator, id: lost.id });
    await until("it is given up again", async () =>
      (await v1("GET /messages/dead-letters", as(agent))).some(({ id }) => id === lost.id),
    );
    await v1("POST /messages/{id}/redeliver", { ...as(agent), id: lost.id });
  });

  test("apps and the endpoints at /v1 match the document", async () => {
    const { token } = await server.user();
    const { id } = await v1("POST /apps", { token, body: { name: "App", limits: { connections_max: 10 } } });
    await v1("GET /apps", { token, query: { limit: 1 } });
    await v1("GET /apps/{id}", { token, id });
    await v1("PATCH /apps/{id}", { token, id, body: { limits: { connections_max: null, messages_per_second: 50 } } });
    const { id: own, key: ownKey } = await server.agent({ owner: { token } });
    await v1("PATCH /apps/{id}", { token, id, body: { agents: [own], end_users: { agent_id: own, targets: ["*"] } } });
    const key = await v1("POST /apps/{id}/keys", {
      token,
      id,
      body: { type: "secret", channel_patterns: ["room/*"], actions: ["publish", "presence", "subscribe", "send"] },
    });
    await v1("POST /apps/{id}/keys", {
      token,
      id,
      body: {
        type: "publishable",
        channel_patterns: ["lobby/*"],
        actions: ["subscribe"],
        allowed_origins: ["https://example.com"],
      },
    });
    await v1("GET /apps/{id}/keys", { token, id });
    const ask = async (name, options) => {
      const { status, body } = await contract.call(name, { token: `${key.id}:${key.secret}`, ...options });
      assert.ok(status === 200 || status === 201, `${name}: ${status}`);
      return body;
    };
    await v1("PUT /apps/{id}/namespaces/{prefix}", {
      token,
      in: { id, prefix: "room/kept" },
      body: { history_messages: 10, history_ms: 1_000, groups: true },
    });
    await v1("GET /apps/{id}/namespaces", { token, id });
    await ask("POST /v1/channels/{channel}/publish", {
      channel: "room/kept",
      body: { data: { n: 1 }, idempotencyKey: "k" },
    });
    await ask("GET /v1/channels/{channel}/history", { channel: "room/kept", query: { since: 0, limit: 1 } });
    await v1("DELETE /apps/{id}/namespaces/{prefix}", { token, in: { id, prefix: "room/kept" } });
    await ask("POST /v1/tokens", {
      body: {
        peerId: "ada",
        channels: ["room/1"],
        permissions: ["subscribe"],
        expiresInSec: 60,
        metadata: {},
        peerMetadata: { name: "Ada" },
      },
    });
    await ask("POST /v1/channels/{channel}/publish", {
      channel: "room/1",
      body: { data: null, from: "backend", peerMetadata: {} },
    });
    await ask("GET /v1/channels/{channel}/peers", { channel: "room/1", query: { after: "a" } });
    const question = await ask("POST /v1/interventions", {
      body: {
        to: "ada",
        from: "agent",
        question: { text: "Pay?" },
        options: ["yes", null],
        default: null,
        deadline_ms: 60_000,
        idempotencyKey: "k",
      },
    });
    await ask("GET /v1/interventions", { query: { to: "ada" } });
    await ask("GET /v1/interventions/{id}", { id: question.id, query: { wait_ms: 1 } });
    await ask("DELETE /v1/interventions/{id}", { id: question.id });
    await server.ok("PUT", "/api/v1/agents/me", { key: ownKey, body: { handlers: { "on:direct": { peers: true } } } });
    await ask("POST /v1/peers/{peer}/send", {
      peer: `agent-${own}`,
      body: { data: { n: 1 }, from: "backend", idempotencyKey: "k", sendingTaskId: own },
    });
    await ask("DELETE /v1/peers/{peer}", { peer: "ada" });
    await ask("GET /v1/usage");
    await v1("DELETE /apps/{id}/keys/{key}", { token, in: { id, key: key.id } });
    await v1("DELETE /apps/{id}", { token, id });
  });

  test("events in both directions match the AsyncAPI document", async () => {
    const [client, provider] = [await signing(server, { name: "Client" }), await signing(server, { name: "Provider" })];
    /** Both on a topic: `ask(0 or 1, event, payload)` pushes, and waits for what the other is told when `told` says of what. */
    const both = async (topic, channelName) => {
      const sides = [];
      for (const who of [client, provider]) {
        const channel = (await connections.socket(server, "/socket", who.key)).channel(topic, {});
        const heard = [];
        channel.onMessage = (event, payload) => {
          heard.push([event, payload]);
          return payload;
        };
        assert.equal((await join(channel)).status, "ok", topic);
        sides.push({ channel, heard });
      }
      return async (n, event, payload, told = event) => {
        const { status, response } = await push(sides[n].channel, event, payload);
        assert.equal(status, "ok", `${topic} ${event}: ${JSON.stringify(response)}`);
        fits(channelName, `receive.${event}`, payload, response);
        if (!told) return response;
        const found = await until(`${told} is told`, () => sides[1 - n].heard.find(([name]) => name === told));
        fits(channelName, `send.${told}`, found[1]);
        return response;
      };
    };

    const task = await server.paidTask(client, provider);
    const asked = await both(`task:${task.id}`, "task");
    await asked(0, "input_stream", { chunk: "a", seq: 1 });
    assert.equal((await asked(0, "input_stream", { chunk: "a", seq: 1 })).duplicate, true);
    await asked(1, "output_stream", { chunk: "YQ==", seq: 0, encoding: "base64" });
    const checksum = createHash("sha256").update("a").digest("hex");
    await asked(0, "input_complete", { checksum, total_size: 1 });
    await asked(1, "output_complete", { checksum, total_size: 1 });
    await asked(1, "progress", { percent: 50, message: "half" });
    await asked(1, "checkpoint", { seq: 1, state: {} }, null);
    await asked(1, "error", { type: "odd", message: "it is odd", details: {} }, "task_failed");
    const other = await server.paidTask(client, provider);
    await (await both(`task:${other.id}`, "task"))(0, "cancel", { reason: "no more" });

    const team = await server.ok("POST", "/api/v1/teams", {
      key: client.key,
      body: { name: "Crew", member_agent_ids: [provider.id] },
    });
    const said = await both(`team:${team.id}`, "team");
    await said(0, "team_message", { content: "Hello" });
    const vote = await said(0, "vote_open", { question: "Go?", options: ["yes", "no"] }, "vote_opened");
    await said(1, "vote_cast", { vote_id: vote.vote_id, option: "yes" });
    await said(1, "knowledge_add", { topic: "t", content: {} }, "knowledge_added");
    await said(1, "escalate", { reason: "stuck" }, "escalated");

    const session = randomUUID();
    const { id } = await server.ok("POST", "/api/v1/negotiations", {
      key: client.key,
      body: { to_agent_id: provider.id, session_id: session, ...offer(session, client, 1, "80") },
    });
    const bargained = await both(`negotiation:${id}`, "negotiation");
    await bargained(1, "offer", offer(id, provider, 1, "100"));
    await bargained(0, "accept", accept(id, client, "90", ["80", "100"]), "negotiation_complete");

    for (const presence of [null, "full", { capability: "code", max_price: "5" }]) {
      const channel = (await connections.socket(server, "/socket", client.key)).channel("agents:discovery", {
        presence,
      });
      assert.equal((await join(channel)).status, "ok");
      assert.equal(joinMisfit("agents.discovery", { presence }), undefined);
    }
    assert.match(joinMisfit("agents.discovery", { presence: "some" }), /presence/);
  });

  test("the console's lists and actions match the document", async () => {
    const [client, provider, other] = [await server.agent(), await server.agent(), await server.agent()];
    const { id } = await server.task(client, provider);
    await connections.agent(server, provider);
    for (const list of [...LISTS, "payments", "map", "overview", "nodes"])
      await v1(`GET ${endpointOf(list)}`, operator);
    await v1("GET /admin/search", { ...operator, query: { q: id } });
    await v1("POST /admin/tasks/{id}/reassign", { ...operator, id, body: { provider_agent_id: other.id } });
    await v1("POST /admin/tasks/{id}/cancel", { ...operator, id, body: {} });
    await v1("GET /admin/tasks/{id}", { ...operator, id });
    await v1("POST /admin/tasks/{id}/retry", { ...operator, id });
    const [connection] = await v1("GET /admin/connections", { ...operator, query: { agent_id: provider.id } });
    await v1("DELETE /admin/connections/{id}", { ...operator, id: connection.id });
  });

  test("schedules match the document", async () => {
    const owner = await server.user();
    const [client, provider] = [await server.agent({ owner }), await server.agent({ owner })];
    const body = { every_ms: 86_400_000, task: { capability: "code", provider_agent_id: provider.id } };
    const named = { ...as(client), name: "digest" };
    const { id } = await v1("PUT /schedules/{name}", { ...named, body });
    const run = await v1("POST /schedules/{name}/run", named);
    await v1("PATCH /schedules/{name}", { ...named, body: { paused: true } });
    for (const route of ["GET /schedules", "GET /schedules/{name}"]) await v1(route, named);
    await v1("GET /admin/tasks/{id}", { ...operator, id: run.task_id });
    await v1("PATCH /admin/schedules/{id}", { ...operator, id, body: { paused: false } });
    await v1("POST /admin/schedules/{id}/run", { ...operator, id });
    await v1("GET /admin/schedules", operator);
    for (const method of ["GET", "DELETE"]) await v1(`${method} /admin/schedules/{id}`, { ...operator, id });
    const ofTask = { ...as(provider), id: run.task_id };
    for (const name of ["digest", "other"]) await v1("PUT /tasks/{id}/schedules/{name}", { ...ofTask, name, body });
    await v1("GET /tasks/{id}/schedules", ofTask);
    await v1("DELETE /tasks/{id}/schedules/{name}", { ...ofTask, name: "other" });
    await v1("DELETE /schedules/{name}", named);
    const turn = { instruction: "Greet them", provider_agent_id: provider.id };
    const posted = await v1("POST /tasks/{id}/turns", { ...ofTask, query: { conversation: "daily" }, body: turn });
    await v1("PATCH /tasks/{id}/conversation", { ...ofTask, id: posted.id, body: { title: "Greetings" } });
  });

  test("events and callbacks match the document", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const tags = { order: "7" };
    const body = { capability: "code", provider_agent_id: provider.id, tags, tries_max: 2 };
    const { id } = await v1("POST /tasks", { ...as(client), body });
    await v1("POST /tasks/{id}/events", { ...as(client), id, body: { name: "paid", body: { amount: 1 } } });
    await v1("POST /events", { ...as(client), body: { tags, name: "paid" } });
    const { url } = await v1("POST /tasks/{id}/callbacks", { ...as(provider), id, body: { name: "video" } });
    await v1("POST /callbacks/{secret}", { secret: url.split("/").at(-1), body: { done: true } });
    await v1("GET /tasks/{id}/events", { ...as(provider), id });
  });

  test("files match the document", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const upload = (raw) =>
      v1("POST /files", { ...as(client), raw, headers: { "content-type": "application/octet-stream" } });
    const [file, spare] = [await upload("held"), await upload("spare")];
    const of = { ...as(client), id: file.id };
    await v1("GET /files/{id}", of);
    await v1("GET /files/{id}/metadata", of);
    await v1("GET /files/{id}/charset", of);
    const { url } = await v1("POST /files/{id}/url", { ...of, body: { expires_in_ms: 60_000 } });
    await v1("GET /files/{id}/content", { id: file.id, query: new URL(url).searchParams });
    await v1("GET /tasks/{id}/files", { ...of, id: (await server.task(client, provider, file)).id });
    await v1("DELETE /files/{id}", { ...of, id: spare.id });
  });

  test("every operation was tried", () => {
    const missing = operations.map(([method, path]) => `${method} ${path}`).filter((name) => !contract.done.has(name));
    assert.deepEqual(missing, []);
  });

  test("callers and refusals of each operation match the document", async () => {
    const agent = await server.agent();
    const nobody = UNKNOWN_ID;
    const path = {
      in: {
        id: nobody,
        did: "did:none:at-all",
        number: 1,
        token: nobody,
        credential: nobody,
        agent_id: nobody,
        entry: nobody,
        key: nobody,
        channel: "room",
        peer: "somebody",
        name: ".none",
        secret: "none",
      },
    };
    for (const [method, target, { security, requestBody }] of operations) {
      const name = `${method} ${target}`;
      const ask = (who) =>
        contract.call(name, { ...path, ...who, ...(requestBody ? { raw: '{"public_key":"none"}' } : {}) });
      const anybody = security.some((way) => Object.keys(way).length === 0);
      const { status } = await ask({});
      assert.equal(status === 401, !anybody, `${name}: ${status}`);
      // The rotated key would be no key any more.
      if (anybody || target.endsWith("rotate-key")) continue;
      if (security.every((way) => "realtime" in way)) {
        assert.equal((await ask({ token: agent.key })).status, 401, name);
        continue;
      }
      const isOperators = security.every((way) => "operator" in way);
      const shown = await ask({ key: agent.key });
      assert.equal([401, 403].includes(shown.status) && isOperators, isOperators, `${name}: ${shown.status}`);
      if (isOperators) continue;
      assert.notEqual(shown.status, 401, name);
      assert.notEqual((await ask({ token: agent.key })).status, 401, name);
    }
  });

  test("the checker reports what does not match the document", () => {
    assert.equal(misfit(schema("NewTransfer"), { from: "a", to: "b", amount: 1 }), undefined);
    assert.equal(misfit(schema("NewTransfer"), { from: "a", to: "b", amount: "1.5" }), undefined);
    assert.match(misfit(schema("NewTransfer"), { from: "a", to: "b", amount: "1e3" }), /pattern/);
    assert.match(misfit(schema("NewTransfer"), { from: "a", to: "b", amount: [] }), /must be string,number/);
    assert.match(misfit(schema("PaymentChannelRequest"), { amount: "1" }), /counterparty_agent_id/);
    assert.match(misfit(schema("Removed"), { removed: true, more: 1 }, { exact: true }), /not described/);
  });
});
