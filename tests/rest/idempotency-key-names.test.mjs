// The key of a request under each of its names, and in each of its forms.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { REPLAYED } from "../harness/rest.mjs";
import { Server } from "../harness/server.mjs";
import { ROOMY } from "../harness/streams.mjs";

/** Ways to write the same key. */
const ways = (key) => [
  { "idempotency-key": key },
  { "Idempotency-Key": `"${key}"` },
  { "x-idempotency-key": key },
  { "X-Idempotency-Key": `"${key}"` },
  { "idempotency-key": `"${key}"`, "x-idempotency-key": key },
  { "idempotency-key": "", "x-idempotency-key": key },
];

describe("the key of a request", () => {
  let server;
  let client;
  let provider;
  before(async () => {
    server = await Server.start({ set: ROOMY });
    client = await server.agent({ name: "Client" });
    provider = await server.agent({ name: "Provider" });
  });
  after(() => server?.end());

  const create = (headers) =>
    server.request("POST", "/api/v1/tasks", {
      key: client.key,
      headers,
      body: { provider_agent_id: provider.id, capability: "code", input: 1 },
    });

  test("a task is made once, whichever way its key is written", async () => {
    const answers = [];
    for (const headers of ways("order-7")) answers.push(await create(headers));
    assert.deepEqual(
      answers.map(({ status }) => status),
      Array(6).fill(201),
      answers.at(-1).text,
    );
    assert.deepEqual(
      answers.map(({ headers }) => headers.get(REPLAYED)),
      [null, ...Array(5).fill("true")],
    );
    assert.equal(new Set(answers.map(({ data }) => data.id)).size, 1);
  });

  test("an Idempotency-Key of any characters is taken up to its limit, and X-Idempotency-Key takes precedence", async () => {
    const made = async (headers) => {
      const { status, headers: answered, data, text } = await create(headers);
      assert.equal(status, 201, text);
      return { id: data.id, replayed: answered.get(REPLAYED) };
    };
    for (const empty of ["", '""']) {
      const [one, other] = [await made({ "idempotency-key": empty }), await made({ "idempotency-key": empty })];
      assert.deepEqual([one.replayed, other.replayed], [null, null]);
      assert.notEqual(one.id, other.id, "no key");
    }
    const long = "é".padEnd(128, "k");
    const first = await made({ "idempotency-key": long });
    assert.deepEqual(await made({ "idempotency-key": long }), { id: first.id, replayed: "true" });
    const tooLong = await create({ "idempotency-key": "k".repeat(129) });
    assert.deepEqual([tooLong.status, tooLong.error.field], [422, "idempotency-key"]);
    const both = await made({ "idempotency-key": "a", "x-idempotency-key": "b" });
    assert.deepEqual(await made({ "idempotency-key": "c", "x-idempotency-key": "b" }), {
      id: both.id,
      replayed: "true",
    });
    const task = await server.task(client, provider);
    const emit = () =>
      server.ok("POST", `/api/v1/tasks/${task.id}/chunk`, {
        key: provider.key,
        body: { content: "x" },
        headers: { "idempotency-key": long },
      });
    assert.equal((await emit()).seq, (await emit()).seq, "a chunk has it as well");
  });

  test("a repeated registration is recognised by its key only if it shows a token", async () => {
    const owner = await server.user();
    const register = (token, did) => {
      const body = { agent: { name: "A", did, capabilities: ["code"], pricing_model: "fixed", base_price: "1" } };
      return server.request("POST", "/api/v1/agents/register", { token, headers: { "idempotency-key": did }, body });
    };
    for (const [token, code] of [
      [owner.token, "IDEMPOTENCY_ANSWER_NOT_KEPT"],
      [undefined, "ALREADY_EXISTS"],
    ]) {
      const did = `did:web:again-${code.toLowerCase().replaceAll("_", "-")}`;
      assert.equal((await register(token, did)).status, 201);
      const again = await register(token, did);
      assert.deepEqual([again.status, again.error?.code], [409, code], again.text);
    }
  });

  test("a malformed X-Idempotency-Key is refused, and nothing is done", async () => {
    const count = async () =>
      (await server.request("GET", "/api/v1/tasks?limit=1", { key: client.key })).body.meta.pagination.total_count;
    const before = await count();
    for (const key of ["", '""', "x".repeat(129)]) {
      const refused = await create({ "x-idempotency-key": key });
      assert.deepEqual([refused.status, refused.error.field], [422, "x-idempotency-key"]);
    }
    assert.equal(await count(), before);
  });

  test("chunks, messages and movements of money take the key under each header name", async () => {
    const task = await server.task(client, provider);
    const user = await server.user();
    const sorts = {
      chunk: [
        "POST",
        `/api/v1/tasks/${task.id}/chunk`,
        { key: provider.key, body: { content: "x" } },
        (data) => data.seq,
      ],
      message: [
        "POST",
        "/api/v1/messages",
        {
          key: client.key,
          body: { to_agent_id: provider.id, type: "note", payload: {}, delivery_guarantee: "exactly_once" },
        },
        (data) => data.id,
      ],
      credit: [
        "POST",
        "/api/v1/admin/ledger/credit",
        { token: server.adminToken, body: { user_id: user.id, amount: 2 } },
        (data) => data.transaction.id,
      ],
    };
    for (const [sort, [method, path, options, id]] of Object.entries(sorts)) {
      const made = new Set();
      for (const headers of ways(`one-${sort}`)) made.add(id(await server.ok(method, path, { ...options, headers })));
      assert.equal(made.size, 1, sort);
    }
    assert.equal((await server.ok("GET", "/api/v1/ledger/balance", { token: user.token })).available, "2");
  });

  test("CORS allows the key's headers", async () => {
    const asked = "content-type,idempotency-key";
    const headers = {
      origin: "https://app.example",
      "access-control-request-method": "POST",
      "access-control-request-headers": asked,
    };
    const allowed = await server.request("OPTIONS", "/api/v1/tasks", { headers });
    assert.equal(allowed.headers.get("access-control-allow-headers"), asked);
  });
});
