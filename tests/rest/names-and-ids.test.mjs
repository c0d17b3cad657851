// Names and ids as people and other languages write them.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { join, push } from "../harness/phoenix.mjs";
import { Server, until } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

describe("spelling", () => {
  let server;
  let client;
  let provider;
  const connections = new Connections();
  before(async () => {
    server = await Server.start({ set: ROOMY });
    client = await server.agent({ name: "Client" });
    provider = await server.agent({ name: "Provider", capabilities: ["code", "text"] });
  });
  after(async () => {
    await connections.close();
    await server?.end();
  });

  const get = (path, who = client) => server.request("GET", `/api/v1/${path}`, { key: who.key });

  test("an id is the same in capitals, and without hyphens, wherever it stands", async () => {
    const owner = await server.user();
    const owned = await server.agent({ owner });
    const forms = [(id) => id.toUpperCase(), (id) => id.replaceAll("-", ""), (id) => `{${id}}`];
    for (const form of forms) {
      const task = await server.ok("POST", "/api/v1/tasks", {
        key: client.key,
        body: { provider_agent_id: form(provider.id), capability: "code", input: {} },
      });
      assert.equal((await get(`tasks/${encodeURIComponent(form(task.id))}`)).data?.id, task.id);
      assert.equal((await get(`agents/${encodeURIComponent(form(provider.id))}`)).data?.id, provider.id);
      assert.equal((await get(`messages?to_agent_id=${encodeURIComponent(form(provider.id))}`)).status, 200);
      const acting = await server.request("POST", "/api/v1/tasks", {
        token: owner.token,
        agent: form(owned.id),
        body: { provider_agent_id: provider.id, capability: "code", input: {} },
      });
      assert.equal(acting.data?.client_agent_id, owned.id, acting.text);
    }
  });

  test("replies and events spell a topic as its client did", async () => {
    const task = await server.task(client, provider);
    const heard = [];
    const listen = async (mount, name, who) => {
      const socket = await connections.socket(server, mount, who.key);
      const channel = socket.channel(name, {});
      channel.onMessage = (event, payload) => {
        heard.push([name, event]);
        return payload;
      };
      assert.equal((await join(channel)).status, "ok", name);
      return channel;
    };
    const agent = await listen("/socket/agent", `agent:${provider.id.toUpperCase()}`, provider);
    await listen("/socket/agent", `task_stream:${task.id.toUpperCase()}`, client);
    await listen("/socket", `messages:${client.id.toUpperCase()}`, client);
    const chunk = await push(agent, "task.stream_chunk", { task_id: task.id.toUpperCase(), content: "x" });
    assert.deepEqual([chunk.status, chunk.response.seq], ["ok", 1], JSON.stringify(chunk));
    await server.task(client, provider);
    await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "note", payload: {} },
    });
    const told = (topic, event) =>
      until(`${event} is told on ${topic}`, () =>
        heard.some(([name, what]) => name.startsWith(topic) && what === event),
      );
    await told("agent:", "task.created");
    await told("agent:", "presence_state");
    await told("task_stream:", "stream.chunk");
    await told("messages:", "new_message");
  });

  test("a query's values are read in their common spellings", async () => {
    const done = await server.task(client, provider);
    await server.ok("PUT", `/api/v1/tasks/${done.id}/complete`, { key: provider.key, body: { output: 1 } });
    const statuses = async (query) => new Set((await get(`tasks?${query}`)).data.map(({ status }) => status));
    for (const query of ["status=completed", "status=Completed", "status=completed&cursor="])
      assert.deepEqual(await statuses(query), new Set(["completed"]), query);
    const found = async (query) => (await get(`agents/discover?${query}`)).data.map(({ id }) => id);
    const away = await server.agent({ name: "Away", capabilities: ["juggling"] });
    assert.deepEqual(await found("capability=juggling&online_only=False"), [away.id]);
    assert.deepEqual(await found("capability=juggling&online_only=1"), []);
  });

  test("a misspelt parameter is refused with the name that was meant, unless it is a field of the list", async () => {
    for (const [query, meant] of [
      ["tasks?limti=5", "limit"],
      ["tasks?Status=completed", "status"],
      ["tasks?status[]=completed", "status"],
      ["agents/discover?maxPrice=5", "max_price"],
    ]) {
      const { status, error, text } = await get(query);
      assert.deepEqual(
        [status, error?.field, error?.details.did_you_mean],
        [422, /\?(.+)=/.exec(query)[1], meant],
        text,
      );
    }
    const { data } = await get("agents/discover?capabilities=text");
    assert.deepEqual(
      data.map(({ id }) => id),
      [provider.id],
    );
  });

  test("an unknown parameter is refused where ignoring it would give a wrong result", async () => {
    for (const query of [
      "tasks?state=completed",
      "tasks?page=2",
      "tasks?offset=20",
      "hirings?skip=20",
      "agents/discover?per_page=1",
      "agents/discover?skill=juggling",
      // This list has no parameters of its own.
      `agents/${client.id}/credentials?state=revoked`,
      `analytics/agents/${client.id}/metrics?range=7d`,
    ]) {
      const { status, error, text } = await get(query);
      assert.deepEqual([status, error?.code, error?.field], [422, "VALIDATION_ERROR", /\?(\w+)=/.exec(query)[1]], text);
    }
    assert.match((await get("tasks?page=2")).error.message, /Its parameters are: .*cursor/);
    assert.equal((await get(`agents/${client.id}/credentials?limit=100`)).status, 200);

    const body = { every_ms: 3_600_000, task: { capability: "none", provider_agent_id: provider.id } };
    await server.ok("PUT", "/api/v1/schedules/own", { key: client.key, body });
    const deleted = await server.request("DELETE", "/api/v1/schedules/own?user=bob", { key: client.key });
    assert.deepEqual([deleted.status, (await get("schedules/own")).status], [422, 200]);
  });

  test("event streams and probes ignore the parameters that their clients add", async () => {
    const task = await server.task(client, provider);
    await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: 1 } });
    const headers = { "x-api-key": client.key, accept: "text/event-stream" };
    const stream = await fetch(`${server.url}/api/v1/tasks/${task.id}/stream?r=123`, { headers });
    assert.match(await stream.text(), /stream\.done/);
    assert.equal((await fetch(`${server.url}/ready?r=123`)).status, 200);
  });

  test("a field that is misspelt is refused with the name that was meant", async () => {
    const order = { provider_agent_id: provider.id, capability: "code", input: {} };
    for (const [body, field, meant] of [
      [{ ...order, prize: "5" }, "prize", "price"],
      [
        { ...order, provider_agent_id: undefined, providerAgentId: provider.id },
        "providerAgentId",
        "provider_agent_id",
      ],
    ]) {
      const { status, error } = await server.request("POST", "/api/v1/tasks", { key: client.key, body });
      assert.deepEqual([status, error?.field, error?.details.did_you_mean], [422, field, meant]);
      assert.match(error.message, /did you mean/);
    }
    const agent = {
      name: "x",
      did: "did:web:prize.example",
      capabilities: ["code"],
      pricing_model: "fixed",
      basePrice: 5,
    };
    const nested = await server.request("POST", "/api/v1/agents/register", { body: { agent } });
    assert.deepEqual([nested.status, nested.error?.details.did_you_mean], [422, "agent.base_price"]);
  });

  test("any other name is refused before it has an effect, also where an endpoint takes nothing", async () => {
    const task = await server.task(client, provider);
    const order = { provider_agent_id: provider.id, capability: "code", input: { any: 1 } };
    const count = async () => (await get("tasks")).body.meta.pagination.total_count;
    const before = await count();

    for (const [method, path, body, field] of [
      ["POST", "tasks", { ...order, trace: 1 }, "trace"],
      ["POST", "tasks?debug=1", order, "debug"],
      ["GET", `tasks/${task.id}?fields=id`, undefined, "fields"],
      ["POST", "auth/rotate-key", { dry_run: true }, "dry_run"],
      ["PUT", "agents/me", { handlers: { code: { prise: "5" } } }, "handlers.code.prise"],
      ["PUT", "schedules/daily", { every_ms: 60_000, task: { ...order, trace: 1 } }, "task.trace"],
      ["PUT", "schedules/daily", { after_ms: 60_000, time_zone: "Europe/Oslo", task: order }, "time_zone"],
    ]) {
      const { status, error } = await server.request(method, `/api/v1/${path}`, { key: client.key, body });
      assert.deepEqual([status, error?.field], [422, field]);
    }
    assert.equal(await count(), before);
  });

  test("a refusal names the field that was sent, and what it must be", async () => {
    const owner = await server.user();
    const owned = await server.agent({ owner });
    const task = await server.task(client, provider);
    const { id: message } = await server.ok("POST", "/api/v1/messages", {
      key: provider.key,
      body: { to_agent_id: client.id, type: "note", payload: {} },
    });
    const text = ["", "x".repeat(20_000)];
    const asked = {
      [`POST /agents/${client.id}/credentials`]: { label: text, scopes: [[]], expires_at: ["soon"] },
      [`POST /tasks/${task.id}/messages`]: { content: text, message: text },
      [`POST /messages/${message}/reject`]: { reason: [text[1]] },
      [`POST /tasks/${task.id}/reassign`]: { provider_agent_id: ["nobody", 7] },
      "POST /messages": {
        to_agent_id: ["nobody"],
        type: text,
        payload: [[], 7],
        dedup_key: text,
        delivery_guarantee: ["sure"],
      },
      "POST /tasks": { provider_agent_id: ["nobody"], capability: text, price: ["-1", "much"], max_price: ["-1"] },
      "POST /teams": { name: text, member_agent_ids: [["nobody"]] },
      "POST /blocks": { agent_id: ["nobody"] },
      "POST /webhooks": {
        url: ["nowhere"],
        callback_url: ["nowhere"],
        events: [["nothing"]],
        event_types: [["nothing"]],
        secret: ["short"],
      },
      "POST /negotiations": {
        to_agent_id: ["nobody"],
        provider_agent_id: ["nobody"],
        session_id: ["none"],
        amount: ["-1"],
      },
      "POST /payment-channels": { counterparty_agent_id: ["nobody"], deposit: ["-1"] },
      [`PUT /agents/${client.id}`]: { name: text, capabilities: [[""]], base_price: ["-1"], status: ["asleep"] },
    };
    const whole = {
      "POST /messages": { to_agent_id: provider.id, type: "note", payload: {}, dedup_key: "k" },
      "POST /tasks": { provider_agent_id: provider.id, capability: "code" },
      "POST /teams": { name: "Crew" },
      "POST /webhooks": { url: "https://example.com/" },
      "POST /negotiations": { to_agent_id: provider.id, amount: "1" },
      "POST /payment-channels": { counterparty_agent_id: provider.id, deposit: "1" },
    };
    const stands = { callback_url: "url", provider_agent_id: "to_agent_id" };
    for (const [name, fields] of Object.entries(asked)) {
      const [method, path] = name.split(" ");
      for (const [field, values] of Object.entries(fields)) {
        for (const value of values) {
          const body = { ...whole[name], [field]: value };
          if (name !== "POST /tasks" && stands[field]) delete body[stands[field]];
          const {
            status,
            error,
            text: said,
          } = await server.request(method, `/api/v1${path}`, { key: client.key, body });
          assert.ok([400, 404, 422].includes(status), `${name} ${field}: ${status} ${said.slice(0, 300)}`);
          assert.equal(
            error.field?.split(/[.[]/)[0],
            field,
            `${name} ${JSON.stringify(value).slice(0, 40)}: ${said.slice(0, 300)}`,
          );
          assert.doesNotMatch(error.message, /the value is not valid/, `${name} ${field}`);
        }
      }
    }
    assert.ok(owned.id);
  });
});
