// U+0000, which PostgreSQL keeps in no text: refused where it comes in, whatever the store, and kept inside of JSON that is
// passed on.

import assert from "node:assert/strict";
import { after, before, test } from "node:test";
import { cast, Server } from "../harness/server.mjs";

let server;
let people;

before(async () => {
  server = await Server.start();
  people = await cast(server);
});
after(() => server?.end());

const isRefused = ({ status }) => status >= 400 && status < 500;
const described = ({ status, text }) => `${status} ${text.slice(0, 300)}`;

test("every query parameter refuses U+0000", async () => {
  const { paths } = await (await fetch(`${server.url}/api/v1/openapi.json`)).json();
  let tried = 0;
  for (const [path, { get }] of Object.entries(paths)) {
    const names = (get?.parameters ?? [])
      .filter((parameter) => parameter.in === "query")
      .map((parameter) => parameter.name);
    const target = path.replace("/tasks/{id}", `/tasks/${people.task.id}`).replace(/\{[^}]+\}/g, people.provider.id);
    const as = path.includes("/admin/") ? { token: server.adminToken } : { key: people.client.key };
    for (const name of names) {
      const answer = await server.request("GET", `${target}?${name}=a%00b`, as);
      assert.ok(isRefused(answer), `${path} ${name}: ${described(answer)}`);
      tried++;
    }
  }
  assert.ok(tried > 30, `${tried} parameters`);
  const answer = await server.request("GET", "/api/v1/messages?type=a%00b", { key: people.client.key });
  assert.deepEqual([answer.status, answer.error.field], [422, "type"]);
});

/** What is passed on as it came, so that it may hold anything. */
const FREE = ["input", "output", "metadata", "payload", "terms", "result", "context"];

/** The body once for each of its texts, with U+0000 in that one. */
function* spoilt(value, path = []) {
  if (typeof value === "string") yield { path, value: `${value}\u0000` };
  if (typeof value !== "object" || value === null) return;
  for (const [name, inner] of Object.entries(value)) {
    for (const one of spoilt(inner, [...path, name])) {
      const copy = Array.isArray(value) ? [...value] : { ...value };
      copy[name] = one.value;
      yield { path: one.path, value: copy };
    }
  }
}

test("every text field refuses U+0000, and JSON that is passed on keeps it", async () => {
  const { client, provider, task, user } = people;
  const [asClient, asProvider, asOperator] = [{ key: client.key }, { key: provider.key }, { token: server.adminToken }];
  const agent = {
    name: "Nul",
    did: "did:test:nul",
    capabilities: ["code"],
    pricing_model: "fixed",
    base_price: "1",
    metadata: { a: "b" },
  };
  const requests = [
    ["POST", "/api/v1/admin/users", { name: "Nul" }, asOperator],
    ["POST", `/api/v1/admin/users/${user.id}/tokens`, { label: "Nul", scopes: ["read"] }, asOperator],
    ["POST", "/api/v1/admin/ledger/credit", { agent_id: client.id, amount: "1", reference: "nul" }, asOperator],
    ["POST", "/api/v1/agents/register", { agent }, {}],
    ["PUT", `/api/v1/agents/${client.id}`, { name: "Client", capabilities: ["code"], metadata: { a: "b" } }, asClient],
    ["POST", `/api/v1/agents/${client.id}/credentials`, { label: "Nul" }, asClient],
    ["POST", `/api/v1/agents/${provider.id}/hire`, { capability: "code", input: { a: "b" } }, asClient],
    ["POST", "/api/v1/tasks", { provider_agent_id: provider.id, capability: "code", input: { a: "b" } }, asClient],
    ["POST", `/api/v1/tasks/${task.id}/chunk`, { content: "a", idempotency_key: "nul" }, asProvider],
    ["POST", `/api/v1/tasks/${task.id}/messages`, { content: "a" }, asClient],
    [
      "POST",
      "/api/v1/messages",
      { to_agent_id: provider.id, type: "note", payload: { a: "b" }, dedup_key: "nul", signature: "nul" },
      asClient,
    ],
    ["POST", "/api/v1/teams", { name: "Nul" }, asClient],
    [
      "POST",
      "/api/v1/webhooks",
      { url: "http://127.0.0.1:9/hook", secret: "a long secret", events: ["task.created"] },
      asClient,
    ],
    [
      "POST",
      "/api/v1/ledger/transfer",
      { from: user.id, to: client.id, amount: "1", reference: "nul" },
      { token: user.token },
    ],
    ["PUT", `/api/v1/tasks/${task.id}/fail`, { error_reason: "nul" }, asProvider],
  ];
  // Where a text is not kept as text, it may stay.
  const stored = ["content", "error_reason", "name"];
  for (const [method, path, body, as] of requests) {
    for (const { path: field, value } of spoilt(body)) {
      const answer = await server.request(method, path, { ...as, body: value });
      const what = `${method} ${path} ${field.join(".")}: ${described(answer)}`;
      assert.ok(answer.status < 500, what);
      if (![...FREE, ...stored].some((name) => field.includes(name))) assert.ok(isRefused(answer), what);
    }
  }
  const secret = await server.request("POST", "/api/v1/webhooks", {
    ...asClient,
    body: { url: "http://127.0.0.1:9/", secret: "12345678\u0000" },
  });
  assert.deepEqual([secret.status, secret.error.field], [422, "secret"]);
  const kept = await server.task(client, provider, { a: "b\u0000" });
  const read = await server.ok("GET", `/api/v1/tasks/${kept.id}`, asProvider);
  assert.equal(read.input.a, "b\u0000");
});
