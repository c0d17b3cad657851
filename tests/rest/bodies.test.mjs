// Bodies as other languages and tools write them: packed, in other encodings, under other types.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { after, before, describe, test } from "node:test";
import { brotliCompressSync, deflateRawSync, deflateSync, gzipSync } from "node:zlib";
import { Server } from "../harness/server.mjs";
import { ROOMY } from "../harness/streams.mjs";

const utf16 = (text, { mark = true, big = false } = {}) => {
  const bytes = Buffer.from((mark ? "\ufeff" : "") + text, "utf16le");
  return big ? bytes.swap16() : bytes;
};

describe("bodies", () => {
  let server;
  let client;
  let provider;
  before(async () => {
    server = await Server.start({ set: [...ROOMY, "limits.http_body_bytes_max=100000"] });
    client = await server.agent({ name: "Client" });
    provider = await server.agent({ name: "Provider" });
  });
  after(() => server?.end());

  const text = () => JSON.stringify({ provider_agent_id: provider.id, capability: "code", input: "Grüße, 世界 🌍" });
  const create = (raw, headers = {}) => server.request("POST", "/api/v1/tasks", { key: client.key, raw, headers });

  test("JSON is read however it is packed and written", async () => {
    const json = text();
    const bodies = {
      "a byte-order mark": [`\ufeff${json}`],
      gzip: [gzipSync(json), { "content-encoding": "gzip" }],
      "gzip of UTF-16": [gzipSync(utf16(json)), { "content-encoding": "GZIP" }],
      deflate: [deflateSync(json), { "content-encoding": "deflate" }],
      "deflate without its frame": [deflateRawSync(json), { "content-encoding": "deflate" }],
      "not packed": [json, { "content-encoding": "identity" }],
      "UTF-16": [utf16(json)],
      "UTF-16, big end first": [utf16(json, { big: true })],
      "UTF-16 without a mark": [utf16(json, { mark: false }), { "content-type": "application/json; charset=UTF-16LE" }],
      "a charset in the wrong header": [json, { "content-encoding": "UTF-8" }],
      "a packing called none": [json, { "content-encoding": "none" }],
      "a type in the wrong header": [json, { "content-encoding": "application/json" }],
      "not packed, whatever it says": [json, { "content-encoding": "gzip" }],
      "a type of old": [json, { "content-type": "text/json" }],
      "a type of its own": [json, { "content-type": "application/problem+json; Charset=UTF-8" }],
      "JSON called a form, as curl does": [json, { "content-type": "application/x-www-form-urlencoded" }],
    };
    for (const [what, [raw, headers]] of Object.entries(bodies)) {
      const answer = await create(raw, headers);
      assert.deepEqual([answer.status, answer.data?.input], [201, "Grüße, 世界 🌍"], `${what}: ${answer.text}`);
    }
    const latin = Buffer.from(json.replace("世界 🌍", ""), "latin1");
    assert.equal(
      (await create(latin, { "content-type": 'application/json; charset="ISO-8859-1"' })).data.input,
      "Grüße, ",
    );
  });

  test("a body that is not JSON gets its own error code and says what to send", async () => {
    const form = new URLSearchParams({ provider_agent_id: provider.id, capability: "code" }).toString();
    const refused = {
      "a form": [form, { "content-type": "application/x-www-form-urlencoded" }, /form.*application\/json/],
      "another form": [
        "--x\r\n\r\n--x--",
        { "content-type": "multipart/form-data; boundary=x" },
        /form.*application\/json/,
      ],
      XML: ["<task/>", { "content-type": "application/xml" }, /application\/json/],
      brotli: [brotliCompressSync(text()), { "content-encoding": "br" }, /br.*gzip/],
    };
    for (const [what, [raw, headers, message]] of Object.entries(refused)) {
      const { status, error } = await create(raw, headers);
      assert.deepEqual([status, error.code], [415, "UNSUPPORTED_MEDIA_TYPE"], what);
      assert.match(error.message, message);
    }
    const broken = await create('{"capability":');
    assert.deepEqual([broken.status, broken.error.code], [400, "MALFORMED_REQUEST"]);
    assert.match(broken.error.message, /not valid JSON.*line 1/);
    const lies = await create("no JSON", { "content-encoding": "gzip" });
    assert.deepEqual([lies.status, lies.error.code], [400, "MALFORMED_REQUEST"]);
    assert.match(lies.error.message, /gzip/);
  });

  test("the body limit applies to the unpacked size", async () => {
    const packed = (bytes) =>
      gzipSync(JSON.stringify({ provider_agent_id: provider.id, capability: "code", input: "x".repeat(bytes) }));
    assert.equal((await create(packed(50_000), { "content-encoding": "gzip" })).status, 201);
    const large = packed(100_000);
    assert.ok(large.length < 1_000);
    assert.equal((await create(large, { "content-encoding": "gzip" })).status, 413);
    // Its trailer says one byte.
    large.writeUInt32LE(1, large.length - 4);
    assert.equal((await create(large, { "content-encoding": "gzip" })).status, 413);
  });

  test("a packed and a plain body are the same request under one idempotency key", async () => {
    const [key, json] = [randomBytes(8).toString("hex"), text()];
    const first = await create(json, { "idempotency-key": key });
    const again = await create(gzipSync(json), { "idempotency-key": key, "content-encoding": "gzip" });
    assert.deepEqual(
      [again.status, again.headers.get("idempotency-replayed"), again.data.id],
      [201, "true", first.data.id],
    );
  });

  test("MCP and long-polling read packed bodies too", async () => {
    const initialize = JSON.stringify({
      jsonrpc: "2.0",
      id: 1,
      method: "initialize",
      params: { protocolVersion: "2025-06-18", capabilities: {}, clientInfo: { name: "t", version: "1" } },
    });
    const accept = "application/json, text/event-stream";
    const asked = await server.request("POST", "/mcp", {
      key: client.key,
      raw: gzipSync(`\ufeff${initialize}`),
      headers: { accept, "content-encoding": "gzip", "content-type": "text/json" },
    });
    assert.equal(asked.status, 200, asked.text);
    assert.match(asked.text, /serverInfo/);
    const poll = `/socket/agent/longpoll?vsn=2.0.0&api_key=${client.key}`;
    const { token } = (await server.request("GET", poll)).body;
    const at = `${poll}&token=${encodeURIComponent(token)}`;
    const join = JSON.stringify(["1", "1", `agent:${client.id}`, "phx_join", {}]);
    const posted = await server.request("POST", at, {
      raw: gzipSync(`\ufeff${join}`),
      headers: { "content-encoding": "gzip" },
    });
    assert.deepEqual([posted.status, posted.body.status], [200, 200], posted.text);
    const { messages } = (await server.request("GET", at)).body;
    assert.match(JSON.stringify(messages), /phx_reply.*ok/);
  });
});
