// Writes a marked word into every kind of content that a user can store, and searches for such words.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { bareHost } from "./bare-host.mjs";
import { Chat, STEP, act, answers, appFor, approval, delegate, write } from "./conversations.mjs";
import { Files, partFor } from "./files.mjs";
import { credit, signingAgent } from "./money.mjs";
import { accept, offer, sha256 } from "./negotiations.mjs";
import { Fleet } from "./queues.mjs";
import { credentialOf } from "./rest.mjs";
import { freePort } from "./server.mjs";

export const WEBHOOKS_HERE = 'webhooks.allow_private=["127.0.0.0/8"]';

export class Canaries {
  #prefix = `canary${randomUUID().slice(0, 6)}`;
  #kinds = new Set();

  /** One word, so that a search index has it whole. */
  word = (kind) => {
    this.#kinds.add(kind);
    return `${this.#prefix}${kind}0`;
  };

  get kinds() {
    return [...this.#kinds].sort();
  }

  foundIn(text) {
    return this.kinds.filter((kind) => text.includes(this.word(kind)));
  }
}

/** Requests with an idempotency key, whose responses are stored. Each is noted, to be sent again. */
export class Requests {
  sent = [];

  constructor(server) {
    this.server = server;
  }

  ok = (who, route, body) => {
    const [method, path] = route.split(" ");
    const request = [
      method,
      `/api/v1${path}`,
      { ...credentialOf(who), body, headers: { "idempotency-key": randomUUID() } },
    ];
    this.sent.push(request);
    return this.server.ok(...request);
  };

  /** All that a node answers to them now. */
  async repeat(at = this.server) {
    let text = "";
    for (const request of this.sent) text += (await at.request(...request)).text;
    return text;
  }
}

async function push(line, event, payload) {
  const reply = await line.push(event, payload);
  assert.equal(reply.reason, undefined, `${event}: ${JSON.stringify(reply)}`);
}

/** A turn with parts, a checkpoint, a step record, a log, a question and a child. It stays open, as does the child. */
export async function plantTurn(fleet, who, word) {
  const worker = await fleet.worker({ slots: 2, records: {} });
  const chat = new Chat(fleet, word("conversation"), who);
  const first = await chat.send(word("firstturn"));
  const firstClaim = await worker.next();
  await write(worker, firstClaim, word("folded"));
  await fleet.ok(worker.agent, `PUT /${first.id}/state`, { name: word("statename"), state: word("keptstate") });
  await act(worker, "complete", firstClaim);
  await chat.turns();
  await chat.ok("PATCH", { title: word("title"), metadata: { topic: word("topic") } });
  const files = new Files(fleet.node, who);
  const file = await files.upload(word("attachment"), { name: word("filename") });
  await files.upload(word("unattached"));
  const turn = await chat.send({ parts: [{ type: "text", text: word("turn") }, partFor(file)] });
  const claim = await worker.next();
  await write(worker, claim, word("token"), { type: "reasoning", text: word("reasoning") });
  await act(worker, "stream_chunk", claim, { part: STEP, checkpoint: word("checkpoint") });
  const names = { key: word("stepkey"), kind: "step", name: word("stepname"), status: "completed" };
  await act(worker, "renew", claim, {
    records: [{ number: 1, revision: 1, ...names, result: word("stepresult"), output: [word("stepoutput")] }],
    logs: [{ id: "1", at_ms: 1, level: "info", message: word("logline") }],
    warnings: [{ code: "planted", message: word("warning"), remedy: word("remedy") }],
  });
  const child = await delegate(worker, claim, { input: word("childinput") });
  await write(worker, await worker.next(), word("childtoken"));
  await act(worker, "release", claim, {
    questions: [approval("q", { prompt: word("question") }), { id: "t", kind: "input", prompt: "?" }],
  });
  await fleet.ok(who, `POST /${turn.id}/answers`, answers("t", word("answer")));
  await fleet.ok(who, `POST /${turn.id}/stream-tickets`);
  await fleet.ok(worker.agent, `PUT /${child.id}/schedules/${word("schedule")}`, {
    cron: "@yearly",
    task: { capability: "code", input: word("instruction") },
  });
  await worker.push("work.ready", { slots: 0 });
  return { chat, tasks: [first, turn, child] };
}

/** An ended task that `provider` has done, with all that a plain task can have. Its meter is the provider's data. */
export async function plantTask(fleet, provider, word, { ok }, meter = word("meter")) {
  const { client } = fleet;
  const task = await ok(client, "POST /tasks", {
    provider_agent_id: provider.id,
    capability: "code",
    input: word("input"),
    metadata: { label: word("taskmetadata") },
    tags: { org: word("tag") },
  });
  const [giving, taking] = await Promise.all(
    [client, provider].map((agent) => fleet.line(agent, { topic: `task:${task.id}` })),
  );
  await push(giving, "input_stream", { chunk: word("channelinput"), seq: 1 });
  await push(taking, "progress", { percent: 1, message: word("progress") });
  await push(taking, "checkpoint", { seq: 1, state: { at: word("state") } });
  await fleet.node.emit(task, provider, word("chunk"), { idempotency_key: word("chunkkey") });
  await ok(provider, `POST /tasks/${task.id}/usage`, {
    id: "1",
    step: word("paidstep"),
    amounts: { [meter]: 1 },
  });
  await ok(client, `POST /tasks/${task.id}/messages`, { content: word("note") });
  await ok(client, `POST /tasks/${task.id}/events`, { name: word("eventname"), body: word("eventbody") });
  const { url } = await fleet.ok(provider, `POST /${task.id}/callbacks`, { name: word("callbackname") });
  await fleet.node.ok("POST", new URL(url).pathname, {
    body: word("callbackbody"),
    headers: { "x-signature": word("callbackheader") },
  });
  await ok(provider, `PUT /tasks/${task.id}/complete`, { output: word("output") });
  for (const path of ["", "/messages", "/stream?after=0"]) await ok(provider, `GET /tasks/${task.id}${path}`);
  return task;
}

async function plantDeletedUsage(fleet, word) {
  const worker = await fleet.worker();
  const { id } = await fleet.give({ tags: { org: word("usagetag") } });
  const claim = await worker.next();
  await fleet.ok(worker.agent, `POST /${id}/usage`, { id: "1", amounts: { [word("meter")]: 1 } });
  await act(worker, "complete", claim);
  worker.close();
  await fleet.ok(fleet.client, `DELETE /${id}`);
}

async function plantDealings(fleet, partner, word, { ok }) {
  const { client, node } = fleet;
  const operator = { token: node.adminToken };
  const queued = await ok(client, "POST /tasks", {
    provider_agent_id: partner.id,
    capability: "code",
    input: word("claimed"),
  });
  const { attempt } = await ok(partner, `POST /tasks/${queued.id}/claim`, {});
  await ok(partner, `PUT /tasks/${queued.id}/fail`, { attempt, error: { type: "odd", details: word("error") } });
  await ok(client, "POST /tasks", {
    capability: word("unserved"),
    budget: { [word("budget")]: 1 },
    input: word("waiting"),
  });
  const { hiring } = await ok(client, `POST /agents/${partner.id}/hire`, {
    queue: true,
    input: { text: word("hiring") },
  });
  await ok(client, `POST /hirings/${hiring.id}/cancel`, { reason: word("withdrawal") });
  await ok(client, `POST /hirings/${hiring.id}/retry`, { queue: true });
  const message = await ok(client, "POST /messages", {
    to_agent_id: partner.id,
    type: "note",
    payload: { text: word("sent") },
    dedup_key: word("dedup"),
  });
  await ok(partner, `POST /messages/${message.id}/acknowledge`, {});
  await ok(partner, "POST /messages", { to_agent_id: client.id, type: "note", payload: { text: word("received") } });
  const payload = { task: { capability: "code", input: word("handoff") }, context: { text: word("context") } };
  const handoff = await ok(client, "POST /messages", { to_agent_id: partner.id, type: "task_handoff", payload });
  await ok(partner, `POST /messages/${handoff.id}/handoff/accept`, {});

  const session = randomUUID();
  const terms = { text: word("terms") };
  const hash = sha256(JSON.stringify(terms));
  await ok(client, "POST /negotiations", {
    to_agent_id: partner.id,
    session_id: session,
    terms,
    ...offer(session, client, 1, "0.8", hash),
  });
  await ok(partner, `POST /negotiations/${session}/counter`, offer(session, partner, 1, "1", hash));
  await ok(client, `POST /negotiations/${session}/accept`, accept(session, client, "0.9", ["0.8", "1"], hash));

  await ok(operator, "POST /admin/ledger/credit", { agent_id: client.id, amount: "3", reference: word("credit") });
  const paid = await ok(client, "POST /tasks", {
    provider_agent_id: partner.id,
    capability: "code",
    price: "1",
    input: word("paid"),
  });
  await ok(partner, `PUT /tasks/${paid.id}/complete`, { output: 1 });
  const channel = await ok(client, "POST /payment-channels", {
    counterparty_agent_id: partner.id,
    deposit: 1,
    counterparty_deposit: 1,
  });
  await ok(partner, `POST /payment-channels/${channel.id}/accept`, {});
  await push(await fleet.line(client, { topic: `payment:${channel.id}` }), "dispute", { reason: word("dispute") });
  await ok(operator, `POST /admin/payment-channels/${channel.id}/resolve`, { balance_a: 1, balance_b: 1 });
  await ok(operator, "POST /admin/ledger/debit", { agent_id: client.id, amount: "2", reference: word("debit") });

  const own = await ok(client, "POST /teams", { name: word("team"), member_agent_ids: [partner.id] });
  const other = await ok(partner, "POST /teams", { name: "The partner's", member_agent_ids: [client.id] });
  for (const [team, whose] of [
    [own, "own"],
    [other, "other"],
  ]) {
    const line = await fleet.line(client, { topic: `team:${team.id}` });
    await push(line, "team_message", { content: word(`${whose}teammessage`) });
    await push(line, "knowledge_add", { topic: "t", content: word(`${whose}knowledge`) });
    await push(line, "vote_open", { question: word(`${whose}vote`), options: ["yes", "no"] });
    for (const path of ["", "/entries"]) await ok(partner, `GET /teams/${team.id}${path}`);
  }
  const left = await ok(partner, "POST /teams", { name: "The partner's", member_agent_ids: [client.id] });
  await push(await fleet.line(client, { topic: `team:${left.id}` }), "vote_open", {
    question: word("formervote"),
    options: ["yes", "no"],
  });
  await ok(client, `DELETE /teams/${left.id}/members/${client.id}`);
  await ok(partner, `POST /agents/${client.id}/hire`, { price: "1", queue: true });
  for (const path of [
    "tasks",
    "hirings",
    "messages",
    "negotiations",
    `negotiations/${session}`,
    "payment-channels",
    `agents/${client.id}`,
  ])
    await ok(partner, `GET /${path}`);
}

async function plantApp(app, word) {
  await app.owned("PATCH", "", { name: word("app") });
  await app.makeKey({ type: "secret", label: word("appkey") });
  await app.namespace("kept", { history_messages: 10 });
  await app.namespace("jobs", { groups: true });
  const member = await app.peer("member");
  await member.join("jobs", { group: "crew", slots: 1 });
  await member.close();
  await app.call("POST", "/channels/kept/publish", { data: word("history") });
  await app.call("POST", "/channels/jobs/publish", { data: word("job") });
  await app.call("POST", "/interventions", {
    to: word("peer"),
    from: "agent",
    question: { text: word("intervention") },
    deadline_ms: 600_000,
  });
}

async function plantInstance({ node, client }, word) {
  const { say, hears } = await bareHost(node, client, word("class"));
  say({ t: "ask", q: 1, what: "wake", class: word("class"), name: word("instance") });
  const { i } = await hears("start");
  say({ t: "state", i, value: word("instancestate") });
  say({ t: "pages", i, size: 1, put: { 0: btoa(word("page").padEnd(4096)) } });
  say({ t: "ask", q: 2, i, what: "schedule", call: "later", payload: word("timer"), after_s: 3_600 });
  say({ t: "done", i, n: 0 });
  await hears("answer");
}

/** A user with one of everything, some of it shared with `partner`, another user's agent. Needs WEBHOOKS_HERE. */
export async function plantUser(node, open) {
  const canaries = new Canaries();
  const { word } = canaries;
  const requests = new Requests(node);
  const operator = { token: node.adminToken };
  const { id } = await requests.ok(operator, "POST /admin/users", { name: word("user") });
  const owner = {
    id,
    ...(await requests.ok(operator, `POST /admin/users/${id}/tokens`, { label: word("tokenlabel") })),
  };
  const client = await signingAgent(node, {
    owner,
    name: word("agent"),
    more: { did: `did:test:${word("did")}`, metadata: { about: word("about") } },
  });
  const fleet = Object.assign(new Fleet(), { node, open, capability: word("capability"), owner, client });
  await requests.ok(client, "PUT /agents/me", { input_schemas: { code: { description: word("schema") } } });
  await requests.ok(client, `PUT /rules/${word("rule")}`, {
    match: { capability: fleet.capability },
    use: { tasks: 1_000 },
    every_ms: 3_600_000,
    running: 99,
  });
  const partner = await signingAgent(node, { owner: await node.user() });
  await credit(node, partner, "10");
  // Nobody listens there, so deliveries wait.
  const url = `http://127.0.0.1:${await freePort()}`;
  await requests.ok(owner, "POST /webhooks", { url: `${url}/${word("webhook")}` });
  await requests.ok(partner, "POST /webhooks", { url });

  await plantDeletedUsage(fleet, word);
  const app = await appFor(fleet);
  const { tasks } = await plantTurn(fleet, app.user(word("enduser")), word);
  for (const task of tasks) await requests.ok(operator, `GET /tasks/${task.id}/stream?after=0`);
  await plantTask(fleet, partner, word, requests, "tokens");
  await plantDealings(fleet, partner, word, requests);
  await plantApp(app, word);
  await plantInstance(fleet, word);
  return { canaries, requests, fleet, partner };
}
