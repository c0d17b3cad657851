// The admin lists, a user who has something in each of them, and the console's sign-in.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import { createServer } from "node:http";
import { storedInstance } from "./bare-host.mjs";
import { signingAgent } from "./money.mjs";
import { offer } from "./negotiations.mjs";
import { join } from "./phoenix.mjs";
import { App } from "./realtime.mjs";
import { until } from "./server.mjs";
import { DAY_MS } from "./time.mjs";

const OF_LEDGER = ["balances", "transactions", "payment-channels"];
/** The lists that users have too, by their names in the console. */
export const LISTS = [
  "agents",
  "tasks",
  "failures",
  "queues",
  "rules",
  "schedules",
  "connections",
  "instances",
  "messages",
  "teams",
  "negotiations",
  ...OF_LEDGER,
  "webhooks",
  "alerts",
  "keys",
  "storage",
  "apps",
  "app-keys",
  "channels",
];
export const endpointOf = (list) => `/admin/${[...OF_LEDGER, "payments"].includes(list) ? "ledger/" : ""}${list}`;

/** Settings under which tasks get stuck and messages die within a test's patience. */
export const HASTY = [
  "limits.provider_absent_ms=1500",
  "limits.message_retry_ms=20",
  "alerts.every_ms=100",
  "alerts.no_worker_ms=100",
  'webhooks.allow_private=["127.0.0.0/8"]',
];

export const list = (server, { token }, name, query = {}) =>
  server.ok("GET", `/api/v1${endpointOf(name)}?${new URLSearchParams(query)}`, { token });

/** Waits until no webhook delivery is due. One is queued with its cause, so whatever has not arrived by then was not caused. */
export const deliveriesSent = (server) =>
  until(
    "no delivery is due",
    async () => (await list(server, { token: server.adminToken }, "overview")).webhooks_due === 0,
  );

/** Follows the cursor to the end. */
export async function allPages(server, { token }, name, limit) {
  const rows = [];
  for (let cursor = ""; cursor !== null;) {
    const { body } = await server.request("GET", `/api/v1${endpointOf(name)}?limit=${limit}&cursor=${cursor}`, {
      token,
    });
    rows.push(...body.data);
    cursor = body.meta.pagination.cursor;
  }
  return rows;
}

/** Needs HASTY. `marks` has, for each list, a text that is only in this user's rows. */
export async function populate({ server, connections, closers }, topic, named = (name) => name) {
  const app = await App.make(server, {
    owner: await server.user(named("User")),
    name: named("Dashboard"),
    key: { label: named("backend") },
  });
  const user = app.owner;
  const client = await signingAgent(server, { name: named("Planner"), owner: user, credit: "500" });
  const provider = await signingAgent(server, { name: named("Coder"), owner: user, credit: "20" });
  const absent = await server.agent({ name: named("Translator"), owner: user, capabilities: ["code", topic] });
  const post = (path, body, { key } = client) => server.ok("POST", `/api/v1${path}`, { key, body });

  const receiver = createServer((_, answer) => answer.writeHead(503).end())
    .listen(0, "127.0.0.1")
    .unref();
  await once(receiver, "listening");
  const webhook = await post("/webhooks", {
    url: `http://127.0.0.1:${receiver.address().port}/${topic}`,
    events: ["task.completed"],
  });
  const home = await connections.agent(server, provider);
  const done = await post("/tasks", { provider_agent_id: provider.id, capability: "code", max_price: "1" });
  await server.ok("PUT", `/api/v1/tasks/${done.id}/complete`, { key: provider.key, body: { output: "done" } });
  const [running, stuck] = [
    await server.task(client, provider),
    await server.task(client, absent, { text: named("Translate the release notes") }),
  ];
  const amounts = { cost: "0.012", requests: 1, tokens: 1_840 };
  await post(`/tasks/${stuck.id}/usage`, { id: "1", step: named("translate"), amounts }, absent);
  await server.emit(running, provider, "fn main() {");
  await server.emit(stuck, absent, named("Die neue Version "));
  const queued = await post("/tasks", { capability: topic, tags: { org: named("Acme") } });
  const failed = await post("/tasks", { provider_agent_id: provider.id, capability: "code" });
  const error = { type: named("Timeout"), details: { step: topic }, message: named("The shop did not answer") };
  await server.ok("PUT", `/api/v1/tasks/${failed.id}/fail`, { key: provider.key, body: { error } });
  await server.ok("PUT", `/api/v1/rules/${encodeURIComponent(named("per-customer"))}`, {
    key: client.key,
    body: { match: { capability: topic }, per: "org", running: 3 },
  });
  const declare = (timing) =>
    server.ok("PUT", `/api/v1/schedules/${encodeURIComponent(named("weekly-report"))}?external_client=customer-7`, {
      key: client.key,
      body: {
        ...timing,
        conversation: "reports",
        task: { capability: topic, input: { text: named("Sum up the week") } },
      },
    });
  // A time that is long past leaves a run, and no task.
  await declare({ at: new Date(Date.now() - 2 * DAY_MS).toISOString() });
  const schedule = await declare({ every_ms: 7 * DAY_MS });

  // It hears the message and never acknowledges it.
  const deaf = await connections.socket(server, "/socket", provider.key, { heartbeatIntervalMs: 500 });
  const mailbox = deaf.channel(`messages:${provider.id}`, {});
  await join(mailbox);
  const dead = await post("/messages", {
    to_agent_id: provider.id,
    type: "note",
    payload: { text: named("Please review") },
  });
  const waiting = await post("/messages", { to_agent_id: absent.id, type: "note", payload: {} });
  const session_id = randomUUID();
  await post("/negotiations", { to_agent_id: provider.id, session_id, ...offer(session_id, client, 1, "0.8") });
  const team = await post("/teams", { name: named("Reviewers"), members: [provider.id] });
  await post(`/teams/${team.id}/votes`, { question: named("Release on Friday?"), options: ["yes", "no"] });
  const channel = await post("/payment-channels", {
    counterparty_agent_id: provider.id,
    deposit: 25,
    counterparty_deposit: 5,
  });
  const peer = await app.peer("browser-1");
  closers.push(() => peer.close());
  await peer.join(`rooms/${topic}`);

  await until("the dead letter raises an alert", async () =>
    (await list(server, user, "alerts")).some(({ type }) => type === "dead_letters"),
  );
  deaf.disconnect();
  await until("two tasks are stuck", async () => (await list(server, user, "tasks", { status: "stuck" })).length === 2);
  await until("the webhook was called", async () => (await list(server, user, "webhooks"))[0].attempts.length > 0);
  const instance = await storedInstance(server, client, named("lobby"));
  const marks = {
    instances: instance.class,
    storage: user.id,
    agents: client.id,
    tasks: stuck.id,
    failures: failed.id,
    queues: topic,
    rules: user.id,
    schedules: schedule.id,
    connections: provider.id,
    messages: dead.id,
    teams: team.id,
    negotiations: session_id,
    balances: client.id,
    transactions: client.id,
    "payment-channels": channel.id,
    webhooks: webhook.id,
    alerts: provider.id,
    keys: client.id,
    apps: app.id,
    "app-keys": app.key.id,
    channels: topic,
  };
  const details = {
    agent: `agents/${provider.id}`,
    task: `tasks/${stuck.id}`,
    message: `messages/${dead.id}`,
    negotiation: `negotiations/${session_id}`,
    team: `teams/${team.id}`,
    app: `apps/${app.id}`,
    instance: `instances/show?${new URLSearchParams({ q: `${instance.class}/${instance.name}` })}`,
  };
  return {
    app,
    user,
    client,
    provider,
    absent,
    home,
    done,
    failed,
    running,
    stuck,
    queued,
    dead,
    waiting,
    webhook,
    schedule,
    peer,
    marks,
    details,
  };
}

/** Sends a form of the console as its own page would, unless `headers` say otherwise. */
export const submit = (server, path, fields, headers = { origin: server.url }) =>
  fetch(`${server.url}/console/${path}`, {
    method: "POST",
    body: new URLSearchParams(fields),
    headers,
    redirect: "manual",
  });

export const cookieOf = async (server, token) =>
  (await submit(server, "sign-in", { token })).headers.getSetCookie()[0].split(";")[0];
