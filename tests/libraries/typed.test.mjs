// Typed tasks on a node: the manual's workers at the doors and in the playground, and typed calls in the test kit.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { Client as McpClient, StreamableHTTPClientTransport } from "@modelcontextprotocol/client";
import { taskType, Worker } from "muster-agents";
import { TestServer } from "muster-agents/testing";
import { z } from "zod";
import { pytest } from "../frameworks/lib/pytest.mjs";
import { cookieOf, submit } from "../harness/admin.mjs";
import { guideFile } from "../harness/manual.mjs";
import { binary, until } from "../harness/server.mjs";
import { collect, failureOf, onNode } from "./lib/project.mjs";

process.env.MUSTER_BIN = path.resolve(binary());
const open = onNode();

const refund = taskType("refund", {
  input: z.object({ number: z.int(), euros: z.number().default(40) }),
  output: z.object({ paid: z.number() }),
});

const example = (file) => guideFile("docs/typed-tasks.md", file);
/** The manual's worker and its task type are also valid JavaScript. */
const WORKERS = {
  Python: ["worker.py", await example("worker.py")],
  TypeScript: ["worker.mjs", (await example("worker.ts")).replace("refund.ts", "refund.mjs")],
};

for (const [heading, [file, code]] of Object.entries(WORKERS)) {
  test(`the manual's worker in ${heading}`, async (t) => {
    const project = await open(t);
    const { server, client, env } = project;
    const headers = { authorization: `Bearer ${env.MUSTER_CLIENT_KEY}` };
    await writeFile(project.home.file("refund.mjs"), await example("refund.ts"));
    const worker = await (await project.startFile(file, code)).says(/Serving refund/);
    const card = async (headers) =>
      (await server.request("GET", "/a2a/refund/.well-known/agent-card.json", { headers })).text;

    await t.test("takes a task, a turn and typed text", async () => {
      const tasks = [
        await client.submit(refund, { number: 7 }),
        await client.submit(refund, { number: 7 }, { conversation: "c" }),
        await client.submit(refund, { number: 7 }, { options: { model: "small" } }),
        await client.submit("refund", '{"number": 7}'),
      ];
      for (const task of tasks) assert.deepEqual(await task.result(), { paid: 40 });
    });

    await t.test("fails a bad input at once, and names the field", async () => {
      const task = await client.submit("refund", { number: "seven" });
      const { code, message, details } = await failureOf(task);
      assert.deepEqual({ code, field: details.field }, { code: "invalid_input", field: "number" });
      assert.match(message, /^the input is invalid at number: /);
      assert.equal((await project.record(task)).attempt, 1);
    });

    await t.test("is an MCP tool with the input's fields", async (t) => {
      const mcp = new McpClient({ name: "test", version: "1" });
      const url = new URL(`${server.url}/mcp/tools/refund`);
      await mcp.connect(new StreamableHTTPClientTransport(url, { requestInit: { headers } }));
      t.after(() => mcp.close());
      const [{ description, inputSchema }] = (await mcp.listTools()).tools;
      assert.match(description, /An order to refund/);
      assert.deepEqual(inputSchema.required, ["number"]);
      assert.equal(inputSchema.properties.number.type, "integer");
      const paid = await mcp.callTool({ name: "refund", arguments: { number: 7, euros: 2.5 } });
      assert.deepEqual(JSON.parse(paid.content[0].text), { paid: 2.5 });
      const refused = await mcp.callTool({ name: "refund", arguments: { euros: 2.5 } });
      assert.equal(refused.isError, true);
      assert.match(refused.content[0].text, /invalid at number/);
    });

    await t.test("has its schema on the A2A card, and takes a data part", async () => {
      const [{ uri, params }] = JSON.parse(await card(headers)).capabilities.extensions;
      assert.equal(uri, "urn:muster:input-schemas:1");
      assert.deepEqual(params.refund.required, ["number"]);
      assert.doesNotMatch(await card({}), /euros/);
      const message = { messageId: "m", role: "ROLE_USER", parts: [{ data: { number: 7, euros: 2.5 } }] };
      const { text } = await server.request("POST", "/a2a/refund/", {
        headers: { ...headers, "a2a-version": "1.0" },
        body: { jsonrpc: "2.0", id: 1, method: "SendMessage", params: { message } },
      });
      assert.deepEqual(JSON.parse(text).result?.task.artifacts[0].parts[0].data, { paid: 2.5 }, text);
    });

    await t.test("has its fields in the playground, whose example it takes", async () => {
      const cookie = await cookieOf(server, project.owner.token);
      const page = async (route) => (await server.request("GET", route, { headers: { cookie } })).text;
      const playground = await page("/console/playground?capability=refund");
      assert.match(playground, /<code>number<\/code><\/td><td>integer<\/td><td>yes/);
      const message = /<textarea[^>]*>(.*)<\/textarea>/.exec(playground)[1].replace(/&quot;|&#34;/g, '"');
      assert.equal(message, '{"number":0}');
      const sent = await submit(
        server,
        "playground",
        { capability: "refund", message },
        { origin: server.url, cookie },
      );
      await until("the answer", async () => /paid/.test(await page(sent.headers.get("location"))));
    });

    await t.test("loses its schema once a worker without types has started", async () => {
      await worker.kill();
      const untyped = code.replace(", order: Order", "").replace("task(refund,", 'task("refund",');
      await (await project.startFile(file, untyped)).says(/Serving refund/);
      assert.doesNotMatch(await card(headers), /euros/);
    });

    await t.test("has the schema that any of the owner's agents has set last", async () => {
      const [one, other] = await Promise.all([1, 2].map(() => server.agent({ owner: project.owner })));
      const declare = ({ key }, refund) =>
        server.ok("PUT", "/api/v1/agents/me", {
          key,
          body: { add_capabilities: ["refund"], input_schemas: { refund } },
        });
      await declare(one, { title: "euros" });
      assert.match(await card(headers), /euros/);
      await declare(other, null);
      assert.doesNotMatch(await card(headers), /euros/);
    });

    await t.test("keeps the schema of the highest handler version when older workers start", async () => {
      const newer = code
        .replace("task(refund,", "task(refund, { version: 2 },")
        .replace('task("refund")', 'task("refund", version=2)');
      assert.notEqual(newer, code);
      const started = await project.startFile(file, newer);
      await started.says(/Serving refund/);
      await started.kill();

      const body = { add_capabilities: ["refund"], input_schemas: { refund: null }, handler_versions: { refund: 1 } };
      const other = await server.agent({ owner: project.owner });
      for (const key of [project.env.MUSTER_KEY, other.key]) await server.ok("PUT", "/api/v1/agents/me", { key, body });
      assert.match(await card(headers), /euros/);
    });
  });
}

test("typed calls in TypeScript", async (t) => {
  t.mock.method(console, "error", () => {});
  const muster = await TestServer.start();
  t.after(() => muster.close());
  const due = taskType("due", { input: z.strictObject({ day: z.int() }), output: z.coerce.date() });
  const note = taskType("note", { input: z.object({ text: z.string() }), output: z.void() });
  const plan = taskType("plan", { input: z.array(z.int()), output: z.array(z.unknown()) });
  const worker = new Worker()
    .task(due, (_, { day }) => (day > 0 ? new Date(Date.UTC(2030, 0, day)) : "never"))
    .task(note, async function* (_, { text }) {
      yield text;
    })
    .task(plan, async (task, days) => {
      const first = await task.call(due, { day: 1 }, { options: { model: "small" } });
      assert.equal(await task.call(note, { text: "hello" }), undefined);
      const inputs = days.map((day) => ({ day }));
      const ends = (await collect(task.map(due, inputs))).sort((a, b) => a.index - b.index);
      return [first.getUTCDate(), ...ends.map(({ output, error }) => error?.code ?? output.getUTCDate())];
    })
    .task("misread", async (task) => {
      const asNumber = taskType("due", { output: z.number() });
      const [{ error }] = await collect(task.map(asNumber, [{ day: 1 }]));
      assert.equal(error.code, "invalid_output");
      await task.call(asNumber, { day: 1 });
    });
  muster.serve(worker);

  assert.deepEqual((await muster.run(plan, [2, 0])).result, [1, 2, "invalid_output"]);
  assert.deepEqual((await muster.run(due, { day: 3 })).result, new Date("2030-01-03"));
  assert.equal((await muster.run(note, { text: '{"text": "inner"}' })).text, '{"text": "inner"}');
  await assert.rejects(muster.run("misread"), { code: "invalid_output" });

  await assert.rejects(muster.run("due", { day: 1 }, { conversaton: "c" }), /Did you mean "conversation"/);
});

test("typed calls in Python", (t) => pytest(t, ["tests/libraries/programs/test_typed.py"]));

test("typed calls in Rust", async (t) => {
  const project = await open(t, "rust");
  await project.worker({ typed: true });
  assert.deepEqual(await (await project.client.submit("refunds")).result(), [1, 2, 3]);
  const { code, details } = await failureOf(await project.client.submit("refund", { number: "seven" }));
  assert.deepEqual([code, details.field], ["invalid_input", "number"]);

  await (await project.client.submit("basket", { lines: [{ colour: "red" }] })).result();
  const misspelt = await failureOf(await project.client.submit("basket", { lines: [{ Euros: 5 }] }));
  assert.equal(misspelt.code, "invalid_input");
  assert.match(misspelt.message, /Euros.*euros/);

  // A replay gets the same default, and an undo gets its step's result, or fails if that has another type.
  const purchase = await project.client.submit("purchase", {});
  assert.match((await failureOf(purchase)).message, /purchase 1 is sold out/);
  const undos = await until("the undos have ended", async () => {
    const { cleanups } = await project.get(`/tasks/${purchase.id}/cleanups`);
    return cleanups.every(({ task_status }) => ["completed", "failed"].includes(task_status)) && cleanups;
  });
  const ended = await Promise.all(undos.map(({ task_id }) => project.get(`/tasks/${task_id}`, project.env.MUSTER_KEY)));
  const endings = ended.map(({ output, error }) => error?.type ?? output);
  assert.deepEqual(new Set(endings), new Set([{ paid: 1 }, "invalid_input"]));

  const key = project.env.MUSTER_CLIENT_KEY;
  assert.match(
    (await project.server.request("GET", "/a2a/refund/.well-known/agent-card.json", { key })).text,
    /integer/,
  );
});
