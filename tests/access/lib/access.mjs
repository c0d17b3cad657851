// Who there is in the table of access, and a valid request for every operation, topic and tool.

import { createHash, randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { LISTS, endpointOf } from "../../harness/admin.mjs";
import { storedInstance } from "../../harness/bare-host.mjs";
import { answers, appFor, approval } from "../../harness/conversations.mjs";
import { UNKNOWN_ID } from "../../harness/ids.mjs";
import { credit, Pair, signingAgent, strandEscrow } from "../../harness/money.mjs";
import { accept, offer } from "../../harness/negotiations.mjs";
import { join, push } from "../../harness/phoenix.mjs";
import { DAY_MS } from "../../harness/time.mjs";
import { REFUND_REQUESTS } from "./refunds.mjs";
import { staffToken } from "./staff.mjs";

const IDLE_RULE = { match: { org: "none" }, running: 1 };

const anInstance = async ({ server, user }) => ({
  in: await storedInstance(server, await server.agent({ owner: user })),
});

/** Scopes of the keys that an agent or a user has here besides those that may do everything. */
const SCOPES = ["connect", "read", "write", "connect read", "connect write"];

const OF_ADA = { external_client: "ada" };
const turnOf = (cast) => ({ message: "Hello", provider_agent_id: cast.bystander.id, ...OF_ADA });
const scheduleOf = (cast) => ({ every_ms: DAY_MS, task: { capability: "code", provider_agent_id: cast.bystander.id } });

/** A user, their client agent, the provider it has dealings with, and the keys of each; a bystander, and two who have nothing to do with them. */
export class Cast {
  /** Makes `count` casts. Their expired keys are made while the node's clock is set back. */
  static async several(count, server, connections) {
    const behindMs = 120_000;
    await server.advanceClock(-behindMs);
    const casts = await Promise.all(Array.from({ length: count }, () => Cast.#on(server, connections)));
    await server.advanceClock(behindMs);
    return casts;
  }

  static async #on(server, connections) {
    const cast = new Cast();
    Object.assign(cast, { server, connections, operator: { token: server.adminToken } });
    cast.staff = await staffToken(server, "ada@example.com", "operator");
    cast.viewer = await staffToken(server, "bob@example.com", "viewer");
    [cast.user, cast.another] = [await server.user("Owner"), await server.user("Another")];
    const agent = (name, owner) => signingAgent(server, { name, owner, credit: "100000" });
    cast.client = await agent("Client", cast.user);
    // Whoever has one agent need not say which; requests beside these give the user more.
    cast.second = await server.agent({ name: "Second", owner: cast.user });
    [cast.provider, cast.bystander, cast.stranger] = await Promise.all(
      ["Provider", "Bystander", "Stranger"].map((name) => agent(name)),
    );
    await credit(server, cast.client, 1, { agent_id: undefined, user_id: cast.user.id });
    const targets = [cast.bystander.id, cast.provider.id];
    const app = await appFor({ node: server, owner: cast.user, client: cast.client }, { targets });
    [cast.ada, cast.bob] = [app.user("ada"), app.user("bob")];
    const holders = [cast.user, cast.client, cast.provider];
    await Promise.all(holders.map((who) => cast.equip(who)));
    return cast;
  }

  /** Makes somebody a key of each kind; an agent also sessions that have ended or will. */
  async equip(who) {
    // The node's clock is behind meanwhile, so this key can still buy a session.
    const expired = await this.key(who, { expires_at: new Date(Date.now() - 1_000).toISOString() });
    const sessions = who.key ? { expired: await this.session(expired), suspended: await this.session(who) } : {};
    const revoked = await this.key(who);
    if (who.key) sessions.revoked = await this.session(revoked);
    await this.revoke(who, revoked);
    const limited = await Promise.all(
      SCOPES.map(async (scopes) => [scopes, await this.key(who, { scopes: scopes.split(" ") })]),
    );
    Object.assign(who, { sessions, keys: { expired, revoked, ...Object.fromEntries(limited) } });
  }

  ok(name, who, body) {
    const [method, path] = name.split(" ");
    return this.server.ok(method, `/api/v1${path}`, { key: who.key, token: who.key ? undefined : who.token, body });
  }

  /** Another key of an agent, or token of a user. */
  async key(who, terms = {}) {
    const [path, by] = who.key
      ? [`/agents/${who.id}/credentials`, who]
      : [`/admin/users/${who.id}/tokens`, this.operator];
    const issued = await this.ok(`POST ${path}`, by, terms);
    return who.key
      ? { key: issued.api_key, id: issued.credential.id }
      : { token: issued.token, id: issued.credential.id };
  }

  revoke(who, { id }) {
    return who.key
      ? this.ok(`DELETE /agents/${who.id}/credentials/${id}`, who)
      : this.ok(`DELETE /admin/users/${who.id}/tokens/${id}`, this.operator);
  }

  async session(key) {
    return { token: (await this.ok("POST /auth/authenticate", key)).token };
  }

  newAgent() {
    return this.server.agent({ name: "New" });
  }

  task(more = {}) {
    return this.ok("POST /tasks", this.client, {
      provider_agent_id: this.provider.id,
      capability: "code",
      ...OF_ADA,
      ...more,
    });
  }

  file() {
    return this.ok(`POST /files?${new URLSearchParams(OF_ADA)}`, this.client, { content: randomUUID() });
  }

  async heldFile() {
    const file = await this.file();
    await this.task({ input: file });
    return file;
  }

  /** A task with the open question "q". */
  async asking() {
    const task = await this.claimed();
    await this.ok(`POST /tasks/${task.id}/release`, this.provider, { questions: [approval("q")] });
    return task;
  }

  /** The name of a new conversation. */
  async conversation() {
    const name = randomUUID();
    await this.ok(`POST /conversations/${name}/turns`, this.client, turnOf(this));
    return name;
  }

  /** A task in a queue that the provider alone may take. */
  queued() {
    return this.task({ provider_agent_id: undefined, audience: "anybody", agents: [this.provider.id] });
  }

  /** One that it has claimed. It is named, so that giving many back bars nobody. */
  async claimed() {
    return (await this.ok(`POST /tasks/${(await this.task()).id}/claim`, this.provider, {})).task;
  }

  async hiring() {
    const { hiring } = await this.ok(`POST /agents/${this.provider.id}/hire`, this.client, { queue: true });
    return hiring;
  }

  message(more = {}) {
    return this.ok("POST /messages", this.client, {
      to_agent_id: this.provider.id,
      type: "note",
      payload: {},
      ...more,
    });
  }

  handoff() {
    return this.message({ type: "task_handoff", payload: { task: { capability: "code" } } });
  }

  async accepted() {
    const handoff = await this.handoff();
    await this.ok(`POST /messages/${handoff.id}/handoff/accept`, this.provider);
    return handoff;
  }

  async negotiation() {
    const session_id = randomUUID();
    await this.ok("POST /negotiations", this.client, {
      to_agent_id: this.provider.id,
      session_id,
      ...offer(session_id, this.client, 1, "0.5"),
    });
    return { id: session_id };
  }

  /** One that waits for the client to accept. */
  async countered() {
    const { id } = await this.negotiation();
    await this.ok(`POST /negotiations/${id}/counter`, this.provider, offer(id, this.provider, 1, "1.5"));
    return { id };
  }

  async agreement() {
    const { id } = await this.countered();
    await this.ok(`POST /negotiations/${id}/accept`, this.client, accept(id, this.client, "1", ["0.5", "1.5"]));
    return { id: (await this.ok(`GET /negotiations/${id}`, this.client)).agreement_id };
  }

  paymentChannel() {
    return this.ok("POST /payment-channels", this.client, {
      counterparty_agent_id: this.provider.id,
      deposit: 1,
      counterparty_deposit: 1,
    });
  }

  /** An open one, and what its two agents sign. */
  async openChannel() {
    const { id } = await this.paymentChannel();
    await this.ok(`POST /payment-channels/${id}/accept`, this.provider);
    return new Pair(this.server, id, this.client, this.provider);
  }

  async disputed() {
    const { id } = await this.openChannel();
    await this.say(`payment:${id}`, this.client, "dispute", { reason: "no" });
    return { id };
  }

  app() {
    return this.ok("POST /apps", this.user, { name: "App" });
  }

  team() {
    return this.ok("POST /teams", this.client, {
      name: "Crew",
      member_agent_ids: [this.provider.id, this.bystander.id],
    });
  }

  /** A team, and something that one of its members has said there. */
  async entry(event, payload) {
    const { id } = await this.team();
    const said = await this.say(`team:${id}`, this.bystander, event, payload);
    return { id, entry: said.id ?? said.vote_id };
  }

  /** Pushes on a topic; gives the answer. */
  async say(topic, who, event, payload) {
    who.socket ??= this.connections.socket(this.server, "/socket", who.key);
    const channel = (await who.socket).channel(topic, {});
    const joined = await join(channel);
    const { status, response } = joined.status === "ok" ? await push(channel, event, payload) : joined;
    if (status !== "ok") throw new Error(`${topic} ${event}: ${JSON.stringify(response)}`);
    return response;
  }

  async rule() {
    return this.ok(`PUT /rules/${randomUUID()}`, this.client, IDLE_RULE);
  }

  schedule(query = "") {
    return this.ok(`PUT /schedules/${randomUUID()}${query}`, this.client, scheduleOf(this));
  }

  /** A task of the user's second agent, whose worker is the client. */
  taskOfSecond() {
    return this.ok("POST /tasks", this.second, { provider_agent_id: this.client.id, capability: "code" });
  }

  async webhook() {
    this.receiver ??= Cast.listen();
    return this.ok("POST /webhooks", this.client, await this.receiver);
  }

  /** Where webhooks go: a server of this test. */
  static async listen() {
    const receiver = createServer((_, answer) => answer.end()).listen(0, "127.0.0.1");
    receiver.unref();
    await once(receiver, "listening");
    return { url: `http://127.0.0.1:${receiver.address().port}/`, events: ["agent.status_changed"] };
  }
}

let agents = 0;
const newcomer = () => ({
  agent: {
    name: "New",
    did: `did:test:new-${process.pid}-${(agents += 1)}`,
    capabilities: ["code"],
    pricing_model: "fixed",
    base_price: "1",
  },
});
const onTask = (body) => async (cast) => ({ in: await cast.task(), body });
const onHiring = (body) => async (cast) => ({ in: await cast.hiring(), body });
const onClient = (query, body) => (cast) => ({ in: cast.client, query, body });
const onConversation = (body) => async (cast) => ({ in: { name: await cast.conversation() }, query: OF_ADA, body });
const nothing = () => ({});
const made = (name, body) => async (cast) => ({ in: await cast[name](), body });
/** A list: what is made first is in it. */
const listing = (name) => async (cast) => ({ lists: (await cast[name]()).id, query: { limit: 100 } });

/**
 * For each operation what it is asked about: `in` the path, `query`, `body` (or what makes one for the agent that asks), and
 * `lists`: an id that is in the answer for whoever it concerns, and in nobody else's.
 */
export const REQUESTS = {
  // Whose rows they list is tested in admin.test.mjs.
  ...Object.fromEntries(
    [...LISTS, "payments", "map", "overview", "nodes"].map((list) => [`GET ${endpointOf(list)}`, nothing]),
  ),
  "GET /admin/search": (cast) => ({ query: { q: cast.client.id }, lists: cast.client.id }),
  "GET /admin/tasks/{id}": onTask(),
  "POST /admin/tasks/{id}/cancel": onTask({}),
  "POST /admin/tasks/{id}/release": onTask({}),
  "POST /admin/tasks/{id}/answers": made("asking", answers("q", true)),
  "POST /admin/tasks/{id}/retry": (cast) => REQUESTS["POST /tasks/{id}/retry"](cast),
  "POST /admin/tasks/{id}/reassign": (cast) => REQUESTS["POST /tasks/{id}/reassign"](cast),
  "POST /admin/messages/{id}/redeliver": made("message"),
  "GET /admin/schedules/{id}": made("schedule"),
  "PATCH /admin/schedules/{id}": made("schedule", { paused: true }),
  "DELETE /admin/schedules/{id}": made("schedule"),
  "POST /admin/schedules/{id}/run": made("schedule"),
  "DELETE /admin/connections/{id}": async (cast) => {
    const agent = await cast.server.agent({ owner: cast.user });
    await cast.connections.agent(cast.server, agent);
    return { in: (await cast.ok(`GET /admin/connections?agent_id=${agent.id}`, cast.user))[0] };
  },
  "GET /admin/instances/{class}/{name}": anInstance,
  "GET /admin/instances/{class}/{name}/database": anInstance,
  "DELETE /admin/instances/{class}/{name}": anInstance,
  "GET /admin/agent-classes/{class}": async (cast) => {
    await cast.ok("PUT /admin/agent-classes/reserved", cast.operator, { owner_id: cast.provider.id });
    return { in: { class: "reserved" } };
  },
  "PUT /admin/agent-classes/{class}": (cast) => ({ in: { class: "reserved" }, body: { owner_id: cast.provider.id } }),
  "DELETE /admin/agent-classes/{class}": async (cast) => {
    await cast.ok("PUT /admin/agent-classes/removed", cast.operator, { owner_id: cast.provider.id });
    return { in: { class: "removed" } };
  },
  "PUT /admin/users/{id}/status": async (cast) => ({
    in: await cast.ok("POST /admin/users", cast.operator, { name: "User" }),
    body: { status: "suspended" },
  }),
  "PUT /admin/agents/{id}/status": async (cast) => ({ in: await cast.newAgent(), body: { status: "suspended" } }),
  "GET /admin/analytics/metrics": nothing,
  "GET /admin/analytics/revenue": nothing,
  "GET /admin/cluster": nothing,
  "POST /admin/drills/clock": () => ({ body: { advance_ms: 1 } }),
  "POST /admin/drills/streams/{id}/crash": async (cast) => {
    const task = await cast.task();
    await cast.ok(`POST /tasks/${task.id}/chunk`, cast.provider, { content: "…" });
    return { in: task };
  },
  "GET /admin/ledger": nothing,
  "GET /admin/ledger/audit": nothing,
  "POST /admin/ledger/credit": (cast) => ({ body: { agent_id: cast.client.id, amount: 1 } }),
  "POST /admin/ledger/debit": (cast) => ({ body: { agent_id: cast.client.id, amount: 1 } }),
  "POST /admin/ledger/fees/withdraw": async (cast) => {
    const task = await cast.task({ price: "100" });
    await cast.ok(`PUT /tasks/${task.id}/complete`, cast.provider, {});
    return { body: { amount: "0.01" } };
  },
  "GET /admin/ledger/stranded": nothing,
  "POST /admin/ledger/stranded/{id}/release": async (cast) => {
    const task = await cast.task({ price: "1" });
    await strandEscrow(cast.server, task);
    return { in: task, body: {} };
  },
  "GET /admin/payment-channels": nothing,
  "POST /admin/payment-channels/{id}/resolve": made("disputed", { balance_a: 1, balance_b: 1 }),
  "GET /admin/staff/{name}/keys": () => ({ in: { name: "nobody" } }),
  "GET /admin/staff-tokens": nothing,
  "POST /admin/staff-tokens": () => ({ body: { name: "New", role: "viewer" } }),
  "DELETE /admin/staff-tokens/{id}": async (cast) => ({
    in: (await staffToken(cast.server, "New", "viewer")).credential,
  }),
  "GET /admin/users": nothing,
  "DELETE /admin/users/{id}": async (cast) => ({ in: await cast.server.user() }),
  "POST /admin/users": () => ({ body: { name: "New" } }),
  "GET /admin/users/{id}/tokens": (cast) => ({ in: cast.user }),
  "POST /admin/users/{id}/tokens": (cast) => ({ in: cast.user, body: {} }),
  "DELETE /admin/users/{id}/tokens/{token}": async (cast) => ({
    in: { id: cast.user.id, token: (await cast.key(cast.user)).id },
  }),

  "GET /agents": (cast) => ({ lists: cast.client.id, query: { limit: 100 } }),
  "POST /agents": () => ({ body: newcomer() }),
  "POST /agents/assign": async (cast) => {
    const { id, key } = await cast.newAgent();
    return { body: { agents: [{ agent_id: id, api_key: key }] } };
  },
  "GET /agents/discover": nothing,
  "POST /agents/register": () => ({ body: newcomer() }),
  "POST /agents/{did}/hire": (cast) => ({ in: cast.bystander, body: { queue: true } }),
  "GET /agents/{id}": onClient(),
  "PUT /agents/{id}": onClient(undefined, { metadata: { region: "eu" } }),
  "GET /agents/{id}/credentials": onClient(),
  "POST /agents/{id}/credentials": onClient(undefined, { scopes: ["write"] }),
  // Its balance keeps it from being deleted.
  "DELETE /agents/{id}": (cast) => ({ in: cast.client }),
  "DELETE /external-clients/{name}": () => ({ in: { name: "nobody" } }),
  "DELETE /agents/{id}/credentials/{credential}": async (cast) => ({
    in: { id: cast.client.id, credential: (await cast.key(cast.client)).id },
  }),
  "PUT /agents/{id}/public_key": (cast) => ({ in: cast.client, body: { public_key: cast.client.signer.publicKey } }),
  "GET /agreements/{id}": made("agreement"),
  "GET /agreements/{id}/status": made("agreement"),
  "POST /agreements/{id}/withdraw": made("agreement"),
  "GET /analytics/agents/{id}/benchmarks": onClient(),
  "GET /analytics/agents/{id}/heatmap": onClient(),
  "GET /analytics/agents/{id}/metrics": onClient(),
  "GET /analytics/agents/{id}/revenue": onClient(),
  "GET /analytics/agents/{id}/time-series": onClient({ metric: "tasks_total" }),
  "GET /apps": listing("app"),
  "POST /apps": () => ({ body: { name: "New" } }),
  "DELETE /apps/{id}": made("app"),
  "GET /apps/{id}": made("app"),
  "PATCH /apps/{id}": made("app", { name: "Renamed" }),
  "GET /apps/{id}/keys": made("app"),
  "POST /apps/{id}/keys": made("app", { type: "secret" }),
  "GET /apps/{id}/namespaces": made("app"),
  "PUT /apps/{id}/namespaces/{prefix}": async (cast) => ({
    in: { id: (await cast.app()).id, prefix: "room" },
    body: { history_messages: 1 },
  }),
  "DELETE /apps/{id}/namespaces/{prefix}": async (cast) => {
    const { id } = await cast.app();
    await cast.ok(`PUT /apps/${id}/namespaces/room`, cast.user, { groups: true });
    return { in: { id, prefix: "room" } };
  },
  "DELETE /apps/{id}/keys/{key}": async (cast) => {
    const { id } = await cast.app();
    return { in: { id, key: (await cast.ok(`POST /apps/${id}/keys`, cast.user, { type: "secret" })).id } };
  },
  "GET /asyncapi.json": nothing,
  "POST /auth/authenticate": nothing,
  "DELETE /auth/logout": () => ({ spends: "session" }),
  "POST /auth/rotate-key": () => ({ spends: "key" }),
  "GET /blocks": async (cast) => {
    const { id } = await cast.newAgent();
    await cast.ok("POST /blocks", cast.client, { agent_id: id });
    return { lists: id, query: { limit: 100 } };
  },
  "POST /blocks": async (cast) => ({ body: { agent_id: (await cast.newAgent()).id } }),
  "DELETE /blocks/{id}": async (cast) => {
    const { id } = await cast.newAgent();
    await cast.ok("POST /blocks", cast.client, { agent_id: id });
    return { in: { id } };
  },
  "GET /capabilities": nothing,
  "GET /conversations": async (cast) => ({ lists: await cast.conversation(), query: { limit: 100, ...OF_ADA } }),
  "GET /conversations/{name}": onConversation(),
  "PATCH /conversations/{name}": onConversation({ title: "New" }),
  "DELETE /conversations/{name}": onConversation(),
  // Resuming one that is gone ends the stream.
  "GET /conversations/{name}/events": () => ({
    in: { name: "gone" },
    query: { after_version: 1, ...OF_ADA },
    headers: { accept: "text/event-stream" },
  }),
  "POST /conversations/{name}/stop": onConversation(),
  "GET /conversations/{name}/turns": onConversation(),
  "POST /conversations/{name}/turns": (cast) => ({ in: { name: randomUUID() }, body: turnOf(cast) }),
  "GET /errors.json": nothing,
  "GET /version": nothing,

  "GET /hirings": listing("hiring"),
  "GET /hirings/{id}": onHiring(),
  "POST /hirings/{id}/cancel": onHiring({}),
  "POST /hirings/{id}/failure": onHiring({ reason: "other" }),
  "GET /hirings/{id}/messages": onHiring(),
  "POST /hirings/{id}/messages": onHiring({ content: "When?" }),
  "POST /hirings/{id}/result": onHiring({ output: 1 }),
  "POST /hirings/{id}/retry": async (cast) => {
    const hiring = await cast.hiring();
    await cast.ok(`POST /hirings/${hiring.id}/failure`, cast.provider, { reason: "other" });
    return { in: hiring, body: { queue: true } };
  },
  "GET /ledger/balance": nothing,
  "GET /ledger/transactions": nothing,
  "POST /ledger/transfer": (cast) => ({ body: { from: cast.user.id, to: cast.client.id, amount: "0.0001" } }),

  "GET /messages": listing("message"),
  "POST /messages": (cast) => ({ body: { to_agent_id: cast.bystander.id, type: "note", payload: {} } }),
  "POST /messages/batch": (cast) => ({
    body: { messages: [{ to_agent_id: cast.bystander.id, type: "note", payload: {} }] },
  }),
  "GET /messages/dead-letters": nothing,
  "GET /messages/{id}": made("message"),
  "POST /messages/{id}/acknowledge": made("message"),
  "GET /messages/{id}/handoff": made("handoff"),
  "POST /messages/{id}/handoff/accept": made("handoff"),
  "POST /messages/{id}/handoff/complete": made("accepted", { result: 1 }),
  "POST /messages/{id}/handoff/decline": made("handoff", {}),
  "POST /messages/{id}/handoff/fail": made("accepted", { error: { type: "odd" } }),
  "POST /messages/{id}/redeliver": made("message"),
  "POST /messages/{id}/reject": made("message", { reason: "no" }),
  "GET /messages/{id}/status": made("message"),

  "GET /negotiations": listing("negotiation"),
  "POST /negotiations": (cast) => ({
    body: (agent) => {
      const session_id = randomUUID();
      return { to_agent_id: cast.bystander.id, session_id, ...offer(session_id, agent, 1, "0.5") };
    },
  }),
  "GET /negotiations/{id}": made("negotiation"),
  "POST /negotiations/{id}/accept": async (cast) => {
    const { id } = await cast.countered();
    return { in: { id }, body: (agent) => accept(id, agent, "1", ["0.5", "1.5"]) };
  },
  "POST /negotiations/{id}/counter": async (cast) => {
    const { id } = await cast.negotiation();
    return {
      in: { id },
      body: (agent) => (agent === cast.client ? offer(id, agent, 2, "0.6") : offer(id, agent, 1, "1.5")),
    };
  },
  "POST /negotiations/{id}/reject": made("negotiation", {}),
  "GET /openapi.json": nothing,
  "GET /payment-channels": listing("paymentChannel"),
  "POST /payment-channels": (cast) => ({ body: { counterparty_agent_id: cast.bystander.id, deposit: 1 } }),
  "GET /payment-channels/{id}": made("paymentChannel"),
  "POST /payment-channels/{id}/accept": made("paymentChannel"),
  "POST /payment-channels/{id}/cancel": made("paymentChannel"),
  "GET /server-key": nothing,

  "GET /tasks": listing("task"),
  "POST /tasks": (cast) => ({ body: { provider_agent_id: cast.bystander.id, capability: "code" } }),
  "GET /queues": nothing,
  "POST /tasks/bulk": () => ({ body: { action: "cancel", capability: "none" } }),
  "GET /usage": nothing,
  "POST /tasks/{id}/events": onTask({ name: "paid" }),
  "GET /tasks/{id}/events": onTask(),
  "POST /events": () => ({ body: { tags: { org: "none" }, name: "paid" } }),
  "POST /tasks/{id}/callbacks": onTask({ name: "paid" }),
  "POST /callbacks/{secret}": async (cast) => {
    const { url } = await cast.ok(`POST /tasks/${(await cast.task()).id}/callbacks`, cast.provider, { name: "paid" });
    return { in: { secret: url.split("/").at(-1) }, body: {} };
  },
  "POST /files": () => ({ query: OF_ADA, body: {} }),
  "GET /files/{id}": async (cast) => ({ in: await cast.heldFile() }),
  "GET /files/{id}/metadata": async (cast) => ({ in: await cast.heldFile() }),
  "GET /files/{id}/charset": async (cast) => ({ in: await cast.heldFile() }),
  "POST /files/{id}/url": async (cast) => ({ in: await cast.heldFile(), body: {} }),
  "GET /files/{id}/content": async (cast) => {
    const file = await cast.file();
    const { url } = await cast.ok(`POST /files/${file.id}/url`, cast.client, {});
    return { in: file, query: Object.fromEntries(new URL(url).searchParams) };
  },
  "DELETE /files/{id}": async (cast) => ({ in: await cast.file() }),
  "GET /tasks/{id}/files": onTask(),
  "GET /tasks/{id}/usage": onTask(),
  "POST /tasks/{id}/usage": onTask({ id: "1" }),
  "PUT /tasks/{id}/budget": async (cast) => ({
    in: await cast.task({ budget: { cost: 1 } }),
    body: { budget: { cost: 2 } },
  }),
  "GET /rules": nothing,
  "GET /rules/{name}": made("rule"),
  "PUT /rules/{name}": made("rule", IDLE_RULE),
  "DELETE /rules/{name}": made("rule"),
  // The list has no order, so only that of a new end user is sure to have it on its first page.
  "GET /schedules": async (cast) => {
    const query = { external_client: randomUUID() };
    return { lists: (await cast.schedule(`?${new URLSearchParams(query)}`)).id, query };
  },
  "GET /schedules/{name}": made("schedule"),
  "PUT /schedules/{name}": (cast) => ({ in: { name: randomUUID() }, body: scheduleOf(cast) }),
  "PATCH /schedules/{name}": made("schedule", { paused: true }),
  "DELETE /schedules/{name}": made("schedule"),
  "POST /schedules/{name}/run": made("schedule"),
  "GET /tasks/{id}/schedules": made("taskOfSecond"),
  "PUT /tasks/{id}/schedules/{name}": async (cast) => ({
    in: { id: (await cast.taskOfSecond()).id, name: randomUUID() },
    body: scheduleOf(cast),
  }),
  "DELETE /tasks/{id}/schedules/{name}": async (cast) => {
    const { id } = await cast.taskOfSecond();
    const { name } = await cast.ok(`PUT /tasks/${id}/schedules/${randomUUID()}`, cast.client, scheduleOf(cast));
    return { in: { id, name } };
  },
  "POST /tasks/{id}/turns": async (cast) => ({
    in: await cast.taskOfSecond(),
    query: { conversation: randomUUID() },
    body: { instruction: "Greet them", provider_agent_id: cast.bystander.id },
  }),
  "PATCH /tasks/{id}/conversation": async (cast) => {
    const turn = { message: "Hi", provider_agent_id: cast.client.id, capability: "code" };
    return { in: await cast.ok(`POST /conversations/${randomUUID()}/turns`, cast.second, turn), body: { title: "Hi" } };
  },
  "GET /questions": nothing,
  "POST /tasks/claim": () => ({ body: { capabilities: ["none"] } }),
  "POST /unbegun-work": () => ({ body: { connection: "1", holding: [] } }),
  "GET /tasks/dead-letters": nothing,
  "GET /tasks/{id}": onTask(),
  ...REFUND_REQUESTS,
  "POST /tasks/{id}/accept": async (cast) => ({
    in: await cast.ok(`PUT /tasks/${(await cast.task()).id}/complete`, cast.provider, {}),
  }),
  "POST /tasks/{id}/answers": made("asking", answers("q", true)),
  "GET /tasks/{id}/history": onTask(),
  "POST /tasks/{id}/claim": made("queued"),
  "POST /tasks/{id}/release": made("claimed"),
  "POST /tasks/{id}/renew": made("claimed"),
  "POST /tasks/{id}/retry": async (cast) => ({
    in: await cast.ok(`POST /tasks/${(await cast.task()).id}/cancel`, cast.client, {}),
  }),
  "POST /tasks/{id}/cancel": onTask({}),
  "DELETE /tasks/{id}": onTask(),
  "POST /tasks/{id}/chunk": onTask({ content: "…" }),
  "POST /tasks/{id}/chunks": onTask({ content: "…" }),
  "PUT /tasks/{id}/complete": onTask({ output: 1 }),
  "PUT /tasks/{id}/fail": onTask({}),
  "GET /tasks/{id}/messages": onTask(),
  "POST /tasks/{id}/messages": onTask({ content: "When?" }),
  "GET /tasks/{id}/payments": onTask(),
  "POST /tasks/{id}/reassign": async (cast) => ({
    in: await cast.task(),
    body: { provider_agent_id: cast.bystander.id },
  }),
  "GET /tasks/{id}/stream": onTask(),
  "GET /tasks/{id}/stream as events": async (cast) => {
    const task = await cast.task();
    await cast.ok(`PUT /tasks/${task.id}/complete`, cast.provider, {});
    return { in: task, headers: { accept: "text/event-stream" } };
  },
  "POST /tasks/{id}/stream-tickets": onTask(),
  "GET /tasks/{id}/timeline": onTask(),
  "GET /tasks/{id}/steps": onTask(),
  "GET /tasks/{id}/steps/{number}": async (cast) => {
    const { id } = await cast.claimed();
    const record = { number: 1, revision: 1, key: "/step:a#1", kind: "step", name: "a", status: "completed" };
    await cast.ok(`POST /tasks/${id}/renew`, cast.provider, { records: [record] });
    return { in: { id, number: 1 } };
  },
  "GET /tasks/{id}/logs": onTask(),
  "GET /tasks/{id}/records": made("claimed"),
  "GET /tasks/{id}/children/queued": made("claimed"),
  "GET /queues/parked": nothing,
  "GET /tasks/{id}/replay": async (cast) => {
    const task = await cast.claimed();
    await cast.ok(`POST /tasks/${task.id}/release`, cast.provider, { questions: [{ id: "q", kind: "input" }] });
    return { in: task };
  },
  "GET /tasks/{id}/state": made("claimed"),
  "PUT /tasks/{id}/state": made("claimed", { state: {} }),
  "POST /tasks/{id}/children": async (cast) => ({
    in: await cast.claimed(),
    body: { children: [{ task: { provider_agent_id: cast.bystander.id, capability: "code" } }] },
  }),
  "GET /tasks/{id}/cleanups": onTask(),
  "POST /tasks/{id}/cleanups": made("claimed", { step: "a", capability: "code" }),
  "POST /tasks/{id}/undos": async (cast) => {
    const task = await cast.claimed();
    const records = [{ number: 1, revision: 1, key: "a", kind: "step", name: "a", status: "running" }];
    await cast.ok(`POST /tasks/${task.id}/renew`, cast.provider, { records });
    return { in: task, body: { step: "a", key: "a", capability: "code" } };
  },
  "POST /tasks/{id}/stopping": made("claimed", {}),
  "POST /tasks/{id}/stopped": made("claimed", {}),
  "POST /tasks/{id}/cleanups/withdraw": async (cast) => {
    const task = await cast.claimed();
    const { id } = await cast.ok(`POST /tasks/${task.id}/cleanups`, cast.provider, { step: "a", capability: "code" });
    return { in: task, body: { step: "b", id } };
  },
  "GET /teams": listing("team"),
  "POST /teams": () => ({ body: { name: "Crew" } }),
  "GET /teams/{id}": made("team"),
  "GET /teams/{id}/entries": made("team"),
  "POST /teams/{id}/entries/{entry}/resolve": async (cast) => ({
    in: await cast.entry("escalate", { reason: "stuck" }),
    body: { decision: { go: true } },
  }),
  "POST /teams/{id}/entries/{entry}/reward": async (cast) => ({
    in: await cast.entry("knowledge_add", { topic: "t", content: {} }),
    body: { amount: "0.01" },
  }),
  "POST /teams/{id}/members": async (cast) => ({
    in: await cast.team(),
    body: { agent_id: (await cast.newAgent()).id },
  }),
  "DELETE /teams/{id}/members/{agent_id}": async (cast) => ({
    in: { id: (await cast.team()).id, agent_id: cast.bystander.id },
  }),
  "POST /teams/{id}/votes": async (cast) => ({
    in: await cast.team(),
    body: { question: "Go?", options: ["yes", "no"] },
  }),
  "POST /teams/{id}/votes/{vote}/ballot": async (cast) => {
    const { id } = await cast.team();
    const { vote_id } = await cast.ok(`POST /teams/${id}/votes`, cast.client, {
      question: "Go?",
      options: ["yes", "no"],
    });
    return { in: { id, vote: vote_id }, body: { option: "yes" } };
  },
  "GET /v1/channels/{channel}/history": () => ({ in: { channel: "room" } }),
  "GET /v1/channels/{channel}/peers": () => ({ in: { channel: "room" } }),
  "POST /v1/channels/{channel}/publish": () => ({ in: { channel: "room" }, body: { data: 1 } }),
  "GET /v1/interventions": nothing,
  "POST /v1/interventions": () => ({ body: { to: "somebody", question: "?", deadline_ms: 1 } }),
  "DELETE /v1/interventions/{id}": () => ({ in: { id: UNKNOWN_ID } }),
  "GET /v1/interventions/{id}": () => ({ in: { id: UNKNOWN_ID } }),
  "DELETE /v1/peers/{peer}": () => ({ in: { peer: "somebody" } }),
  "POST /v1/peers/{peer}/send": () => ({ in: { peer: "somebody" }, body: { data: 1 } }),
  "POST /v1/tokens": () => ({ body: { peerId: "somebody" } }),
  "GET /v1/usage": nothing,
  "GET /webhooks": listing("webhook"),
  "POST /webhooks": async (cast) => {
    await cast.webhook();
    return { body: await cast.receiver };
  },
  "DELETE /webhooks/{id}": made("webhook"),
  "GET /webhooks/{id}": made("webhook"),
  "GET /webhooks/{id}/deliveries": made("webhook"),
  "POST /webhooks/{id}/enable": made("webhook"),
  "POST /webhooks/{id}/test": made("webhook"),
  "GET /healthz": nothing,
  "GET /live": nothing,
  "GET /metrics": nothing,
  "GET /ready": nothing,
  "GET /readyz": nothing,
  "GET /startup": nothing,
};

/** For each topic the id in it. */
export const TOPICS = {
  "agent:{agent_id}": (cast) => cast.client,
  "agents:discovery": nothing,
  "analytics:agent:{agent_id}": (cast) => cast.client,
  "analytics:global": nothing,
  "analytics:user:{user_id}": (cast) => cast.user,
  "hirer:{user_id}": (cast) => cast.user,
  "messages:{agent_id}": (cast) => cast.client,
  "negotiation:{session_id}": (cast) => cast.negotiation(),
  "payment:{channel_id}": (cast) => cast.paymentChannel(),
  "task:{task_id}": (cast) => cast.task(),
  "task_stream:{task_id}": (cast) => cast.task(),
  "team:{team_id}": (cast) => cast.team(),
};

const anywhere = (payload) => () => ({ payload });
const inTask = (payload) => async (cast) => ({ id: (await cast.task()).id, payload });
/** The end of what somebody has sent on a task. */
const ending = (who, event) => async (cast) => {
  const { id } = await cast.task();
  await cast.say(`task:${id}`, cast[who], event, { chunk: "a", seq: 1 });
  return { id, payload: { checksum: createHash("sha256").update("a").digest("hex"), total_size: 1 } };
};
const inTeam = (payload) => async (cast) => ({ id: (await cast.team()).id, payload });
const ofAgent = (who, make) => async (cast) => ({ id: cast[who].id, payload: await make(cast) });
const ofTask = (more) => async (cast) => ({ task_id: (await cast.task()).id, ...more });
const ofAnswer = async (cast) => ({ task_id: (await cast.asking()).id, ...answers("q", true) });
const ofTurn = (cast) => ({ conversation: randomUUID(), ...turnOf(cast) });
const ofConversation = async (cast) => ({ conversation: await cast.conversation(), ...OF_ADA });
const ofClaim = async (cast) => ({ task_id: (await cast.claimed()).id, attempt: 1 });
const figures = {
  request_heatmap: {},
  request_metrics: {},
  request_revenue: {},
  request_time_series: { metric: "tasks_total" },
  subscribe_alerts: {},
};
const ofFigures = (topic, id) =>
  Object.fromEntries(
    Object.entries(figures).map(([event, payload]) => [
      `${event} on analytics:${topic}`,
      (cast) => ({ id: id?.(cast), payload }),
    ]),
  );
/** A transfer that waits for the provider's answer. */
const proposed = async (cast) => {
  const pair = await cast.openChannel();
  const { propose, ack } = pair.signed(cast.client, "0.5", { a: "1", b: "1", nonce: 1 });
  await cast.say(pair.topic, cast.client, "propose_transfer", propose);
  return { id: pair.id, ack };
};

/** For each event that clients push: the id in its topic, and a payload, or what makes one for the agent that pushes. */
export const PUSHES = {
  "task.stream_chunk on agent:{agent_id}": ofAgent("provider", async (cast) => ({
    task_id: (await cast.task()).id,
    content: "…",
  })),
  "request_benchmarks on analytics:agent:{agent_id}": (cast) => ({ id: cast.client.id, payload: {} }),
  "work.ready on agent:{agent_id}": ofAgent("provider", () => ({ slots: 0 })),
  "task.claim on agent:{agent_id}": ofAgent("provider", async (cast) => ({ task_id: (await cast.task()).id })),
  ...Object.fromEntries(
    ["renew", "release", "complete", "fail"].map((event) => [
      `task.${event} on agent:{agent_id}`,
      ofAgent("provider", ofClaim),
    ]),
  ),
  "task.create on agent:{agent_id}": ofAgent("client", () => ({ capability: "other" })),
  "task.answer on agent:{agent_id}": ofAgent("client", ofAnswer),
  "task.message on agent:{agent_id}": ofAgent("client", ofTask({ content: "When?" })),
  "task.cancel on agent:{agent_id}": ofAgent("client", ofTask()),
  "task.history on agent:{agent_id}": ofAgent("client", ofTask()),
  "conversation.send on agent:{agent_id}": ofAgent("client", ofTurn),
  "conversation.list on agent:{agent_id}": ofAgent("client", () => ({})),
  ...Object.fromEntries(
    ["stop", "get", "update", "delete"].map((event) => [
      `conversation.${event} on agent:{agent_id}`,
      ofAgent("client", ofConversation),
    ]),
  ),
  "announce on agents:discovery": anywhere({ capabilities: ["code"] }),
  "discover on agents:discovery": anywhere({}),
  "update_metadata on agents:discovery": anywhere({ metadata: { region: "eu" } }),
  ...ofFigures("agent:{agent_id}", (cast) => cast.client.id),
  ...ofFigures("global"),
  ...ofFigures("user:{user_id}", (cast) => cast.user.id),
  "acknowledge on messages:{agent_id}": ofAgent("provider", async (cast) => ({
    message_id: (await cast.message()).id,
  })),
  "reject on messages:{agent_id}": ofAgent("provider", async (cast) => ({ message_id: (await cast.message()).id })),
  "send_message on messages:{agent_id}": ofAgent("client", (cast) => ({
    to_agent_id: cast.bystander.id,
    type: "note",
    payload: {},
  })),
  "accept on negotiation:{session_id}": async (cast) => {
    const { id } = await cast.countered();
    return { id, payload: (agent) => accept(id, agent, "1", ["0.5", "1.5"]) };
  },
  "offer on negotiation:{session_id}": async (cast) => {
    const { id } = await cast.negotiation();
    return {
      id,
      payload: (agent) => (agent === cast.client ? offer(id, agent, 2, "0.6") : offer(id, agent, 1, "1.5")),
    };
  },
  "reject on negotiation:{session_id}": async (cast) => ({ id: (await cast.negotiation()).id, payload: {} }),
  "acknowledge_transfer on payment:{channel_id}": async (cast) => {
    const { id, ack } = await proposed(cast);
    return { id, payload: ack };
  },
  "close on payment:{channel_id}": async (cast) => {
    const pair = await cast.openChannel();
    return { id: pair.id, payload: pair.closing("1", "1", 0) };
  },
  "dispute on payment:{channel_id}": async (cast) => ({ id: (await cast.openChannel()).id, payload: { reason: "no" } }),
  "propose_transfer on payment:{channel_id}": async (cast) => {
    const pair = await cast.openChannel();
    return { id: pair.id, payload: (agent) => pair.signed(agent, "0.5", { a: "1", b: "1", nonce: 1 }).propose };
  },
  "reject_transfer on payment:{channel_id}": async (cast) => ({ id: (await proposed(cast)).id, payload: { nonce: 1 } }),
  "cancel on task:{task_id}": inTask({}),
  "checkpoint on task:{task_id}": inTask({ seq: 0, state: {} }),
  "complete on task:{task_id}": inTask({ result: 1 }),
  "error on task:{task_id}": inTask({ type: "odd" }),
  "input_complete on task:{task_id}": ending("client", "input_stream"),
  "input_stream on task:{task_id}": inTask({ chunk: "a", seq: 1 }),
  "output_complete on task:{task_id}": ending("provider", "output_stream"),
  "output_stream on task:{task_id}": inTask({ chunk: "a", seq: 1 }),
  "progress on task:{task_id}": inTask({ percent: 50 }),
  "escalate on team:{team_id}": inTeam({ reason: "stuck" }),
  "escalation_resolve on team:{team_id}": async (cast) => {
    const { id, entry } = await cast.entry("escalate", { reason: "stuck" });
    return { id, payload: { escalation_id: entry, decision: { go: true } } };
  },
  "knowledge_add on team:{team_id}": inTeam({ topic: "t", content: {} }),
  "knowledge_reward on team:{team_id}": async (cast) => {
    const { id, entry } = await cast.entry("knowledge_add", { topic: "t", content: {} });
    return { id, payload: { id: entry, amount: "0.01" } };
  },
  "team_message on team:{team_id}": inTeam({ content: "Hello" }),
  "vote_cast on team:{team_id}": async (cast) => {
    const { id, entry } = await cast.entry("vote_open", { question: "Go?", options: ["yes", "no"] });
    return { id, payload: { vote_id: entry, option: "yes" } };
  },
  "vote_open on team:{team_id}": inTeam({ question: "Go?", options: ["yes", "no"] }),
};

const ofHiring = (more) => async (cast) => ({ hiring_id: (await cast.hiring()).id, ...more });

/** For each tool its arguments. */
export const TOOLS = {
  add_hiring_message: ofHiring({ content: "When?" }),
  claim_task: () => ({ capability: "none" }),
  release_task: ofClaim,
  renew_task: ofClaim,
  submit_task: () => ({ capability: "other", audience: "anybody" }),
  complete_task: ofTask({ output: 1 }),
  fail_task: ofTask(),
  get_task: ofTask(),
  list_my_tasks: nothing,
  report_hiring_failure: ofHiring({ reason: "other" }),
  submit_hiring_result: ofHiring({ output: 1 }),
  task_emit_chunk: ofTask({ content: "…" }),
  discover_agents: nothing,
  wait_task: ofTask({ wait_seconds: 0 }),
  answer_task: ofAnswer,
  cancel_task: ofTask(),
  add_task_message: ofTask({ content: "When?" }),
  get_history: ofTask(),
  send_turn: ofTurn,
  list_conversations: nothing,
  get_conversation: ofConversation,
  update_conversation: ofConversation,
  stop_conversation: ofConversation,
  delete_conversation: ofConversation,
  send_message: (cast) => ({ to_agent_id: cast.bystander.id, type: "note", payload: {} }),
  wait_messages: () => ({ wait_seconds: 0 }),
  acknowledge_message: async (cast) => ({ message_id: (await cast.message()).id }),
  reject_message: async (cast) => ({ message_id: (await cast.message()).id }),
};
