// Limits lie above what users bring, can be raised, and name themselves.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import net from "node:net";
import { describe, test } from "node:test";
import { inBatches, range } from "../harness/hosted-load.mjs";
import { modern, said } from "../harness/mcp.mjs";
import { Fleet } from "../harness/queues.mjs";
import { cast, Server, until } from "../harness/server.mjs";
import { sharedNode } from "../harness/node.mjs";
import { IS_FULL_SIZE, sized } from "../harness/size.mjs";

const MIB = 1 << 20;
const PATIENCE_MS = 240_000;
/** A string of exactly so many bytes as JSON. */
const text = (bytes) => "x".repeat(bytes - 2);
const tool = async (server, agent, name, args) =>
  said((await modern(server, agent, "tools/call", { name, arguments: args }, { ms: PATIENCE_MS })).message);

/** Each claims one task and completes it with its input; gives the refusal, if any. */
const DOORS = {
  async REST(fleet, agent, output) {
    const { task, attempt } = await until(
      "a claim",
      async () => (await fleet.ok(agent, "POST /claim", { wait_ms: 20_000, lease_ms: PATIENCE_MS }))[0],
      PATIENCE_MS,
    );
    return (await fleet.ask(agent, `PUT /${task.id}/complete`, { attempt, output: output ?? task.input })).error
      ?.message;
  },
  async socket(fleet, agent, output) {
    const worker = await fleet.worker({ agent });
    const claim = await worker.next("task.assigned", PATIENCE_MS);
    await worker.push("work.ready", { slots: 0 });
    return (await worker.say("complete", claim, { output: output ?? claim.task.input })).message;
  },
  async MCP(fleet, agent, output) {
    const claim = () => tool(fleet.node, agent, "claim_task", { wait_seconds: 20 });
    const { task, attempt } = await until(
      "a claim",
      () => claim().then((claimed) => claimed.task && claimed),
      PATIENCE_MS,
    );
    const answer = await tool(fleet.node, agent, "complete_task", {
      task_id: task.id,
      attempt,
      output: output ?? task.input,
    });
    return answer.failed ? JSON.stringify(answer) : undefined;
  },
};

function testDocumentLimit(world, door, mib) {
  test(`by ${door}, an input and an output of ${mib} MiB pass, and one byte more is refused with the setting's name`, async () => {
    const [fleet, work, bytes] = [await Fleet.make(world.server, world.closers), DOORS[door], mib * MIB];
    const task = await fleet.give({ input: text(bytes) });
    assert.equal(await work(fleet, await fleet.agent()), undefined);
    assert.ok((await fleet.show(task)).output === text(bytes));
    await fleet.give();
    assert.match(
      await work(fleet, await fleet.agent(), text(bytes + 1)),
      new RegExp(`limits\\.task_document_bytes_max is ${bytes}`),
    );
  });
}

describe("with documents of at most 1 MiB", () => {
  const world = sharedNode([`limits.task_document_bytes_max=${MIB}`]);

  for (const door of ["socket", "MCP"]) testDocumentLimit(world, door, 1);
});

describe("with default settings", () => {
  const world = sharedNode([]);

  for (const door of sized(["REST"], Object.keys(DOORS))) testDocumentLimit(world, door, 8);

  test("a list of large tasks keeps its fields, and its pages end early", async () => {
    const fleet = await Fleet.make(world.server, world.closers);
    await inBatches(5, () => fleet.give({ input: text(3 * MIB) }));
    const sizes = [];
    for (let cursor = ""; cursor !== null;) {
      const { data, body } = await fleet.ask(fleet.client, `GET ?cursor=${cursor}`);
      sizes.push(data.map(({ input }) => input.length + 2));
      ({ cursor } = body.meta.pagination);
    }
    assert.deepEqual([sizes.length > 1, sizes.flat()], [true, range(5).map(() => 3 * MIB)]);
  });

  test("a body one byte over the limit is refused before it is sent, and the answer says that the connection ends", async () => {
    const { key } = await world.server.agent();
    const socket = net.connect(world.server.port, "127.0.0.1");
    socket.write(
      `POST /api/v1/tasks HTTP/1.1\r\nHost: localhost\r\nX-API-Key: ${key}\r\nContent-Length: ${9 * MIB + 1}\r\n\r\n`,
    );
    assert.match(
      String(await once(socket, "data")),
      /^HTTP\/1.1 413[^]*connection: close[^]*limits\.http_body_bytes_max is 9437184/,
    );
    socket.destroy();
  });

  test("an owned agent has higher rates than an ownerless one", async () => {
    const { client, provider } = await cast(world.server);
    const burst = async (agent) => (await world.ask("GET", "/tasks", agent)).headers.get("x-ratelimit-limit");
    assert.deepEqual([await burst(client), await burst(provider)], ["12000", "6000"]);
  });

  test("the list of queues has a cursor", async () => {
    const fleet = await Fleet.make(world.server, world.closers);
    await inBatches(250, (n) => fleet.give({ capability: `queue-${n}` }));
    const seen = new Set();
    for (let cursor = ""; cursor !== null;) {
      const { data, body } = await world.ask("GET", `/queues?cursor=${cursor}`, fleet.client);
      for (const { capability } of data) seen.add(capability);
      ({ cursor } = body.meta.pagination);
    }
    assert.equal([...seen].filter((name) => name.startsWith("queue-")).length, 250);
  });
});

test("an owned agent's chunks have a rate of their own, which a refusal names", async (t) => {
  const slow = (burst) => `{tokens=1,period_ms=3600000,burst=${burst}}`;
  const server = await Server.start({
    set: [`limits.chunks_per_stream=${slow(1)}`, `limits.owned_chunks_per_stream=${slow(3)}`],
  });
  t.after(() => server.end());
  const { user, client, provider } = await cast(server);
  for (const [agent, burst, setting] of [
    [provider, 1, "chunks_per_stream"],
    [await server.agent({ owner: user }), 3, "owned_chunks_per_stream"],
  ]) {
    const task = await server.task(client, agent);
    for (const _ of range(burst)) assert.equal((await server.emit(task, agent, "x")).status, 202);
    assert.equal((await server.emit(task, agent, "x")).error.details.setting, `limits.${setting}`);
  }
});

const TASKS = sized(3, 100);
/** The short run lowers the limit, so that its tasks too are more than is let in at once. */
const LARGE_BYTES = sized([`limits.large_bytes_max=${16 * MIB}`], []);

test(`${TASKS} tasks of 5 MB at once pass${sized("", " within the memory that the limits imply")}`, async (t) => {
  const [server, open] = [await Server.start({ set: LARGE_BYTES }), []];
  t.after(() => (open.forEach((close) => close()), server.end()));
  const [fleet, input, doors] = [await Fleet.make(server, open), text(5_000_000), Object.values(DOORS)];
  // Encoded once: doing it 100 times keeps this process from its new connections until the node closes them as silent.
  const raw = Buffer.from(JSON.stringify({ capability: fleet.capability, input }));
  await Promise.all(
    range(TASKS).map(() => server.ok("POST", "/api/v1/tasks", { key: fleet.client.key, raw }).then(() => undefined)),
  );
  const agents = await inBatches(TASKS, () => fleet.agent());
  assert.deepEqual(
    await Promise.all(agents.map((agent, n) => doors[n % doors.length](fleet, agent))),
    agents.map(() => undefined),
  );
  const peakMiB = Number(/VmHWM:\s+(\d+)/.exec(readFileSync(`/proc/${server.process.pid}/status`, "utf8"))[1]) / 1_024;
  t.diagnostic(`peak ${Math.round(peakMiB)} MiB`);
  // One tenant has half of limits.large_bytes_max for what it sends, and again for its answers. Each byte is held as
  // text, as a field and in the store's queue. The short run sends too little to reach that.
  if (IS_FULL_SIZE) assert.ok(peakMiB < 4 * 256, `${peakMiB} MiB`);
});

/** The short run goes only just beyond the 9 MiB of a default body or socket message, which have to follow. */
const beyondBodies = (mib) => sized(9.125, mib) * MIB;

describe("each size limit", () => {
  const object = (bytes) => ({ a: text(bytes - 6) });
  const post = (path, body) => (server, parties, size) =>
    server.request("POST", `/api/v1${path(parties)}`, { key: parties.provider.key, body: body(parties, size) });
  const register = (more) => (server, _, size) =>
    server.request("POST", "/api/v1/agents/register", {
      body: {
        agent: {
          name: "A",
          did: `did:test:${size}`,
          capabilities: ["a"],
          pricing_model: "fixed",
          base_price: "1",
          ...more(size),
        },
      },
    });
  const chunk = (body) =>
    post(
      ({ task }) => `/tasks/${task.id}/chunk`,
      (_, size) => body(size),
    );
  /** The setting, a value above its default, and a request of a given size. */
  const CASES = {
    task_document_bytes_max: [
      beyondBodies(20),
      post(
        () => "/tasks",
        ({ client }, size) => ({ provider_agent_id: client.id, capability: "code", input: text(size) }),
      ),
    ],
    message_payload_bytes_max: [
      beyondBodies(12),
      post(
        () => "/messages",
        ({ client }, size) => ({ to_agent_id: client.id, type: "note", payload: object(size) }),
      ),
    ],
    chunk_content_bytes_max: [beyondBodies(12), chunk((size) => ({ content: "x".repeat(size) }))],
    chunk_metadata_bytes_max: [3 * MIB, chunk((size) => ({ content: "x", metadata: object(size) }))],
    idempotency_key_bytes_max: [1_000, chunk((size) => ({ content: "x", idempotency_key: "x".repeat(size) }))],
    negotiation_terms_bytes_max: [
      beyondBodies(12),
      post(
        () => "/negotiations",
        ({ client }, size) => ({ to_agent_id: client.id, amount: "1", terms: object(size) }),
      ),
    ],
    note_chars_max: [
      3 * MIB,
      post(
        ({ task }) => `/tasks/${task.id}/messages`,
        (_, size) => ({ content: "x".repeat(size) }),
      ),
    ],
    message_type_chars_max: [
      1_000,
      post(
        () => "/messages",
        ({ client }, size) => ({ to_agent_id: client.id, type: "x".repeat(size), payload: {} }),
      ),
    ],
    agent_metadata_bytes_max: [beyondBodies(12), register((size) => ({ metadata: object(size) }))],
    name_chars_max: [1_000, register((size) => ({ name: "x".repeat(size) }))],
    capability_chars_max: [500, register((size) => ({ capabilities: ["x".repeat(size)] }))],
    did_bytes_max: [1_000, register((size) => ({ did: "did:test:".padEnd(size, "x") }))],
  };
  for (const [setting, [value, send]] of Object.entries(CASES)) {
    test(`${setting} can be raised by itself, and names itself`, async (t) => {
      const server = await Server.start({ set: [`limits.${setting}=${value}`] });
      t.after(() => server.end());
      const parties = await cast(server);
      const passed = await send(server, parties, value);
      assert.ok(passed.status < 300, passed.text.slice(0, 300));
      assert.match(
        (await send(server, parties, value + 1)).error.message,
        new RegExp(`limits\\.${setting} is ${value}`),
      );
    });
  }

  const PUSHES = {
    task_checkpoint_bytes_max: [beyondBodies(20), "checkpoint", (size) => ({ seq: 1, state: text(size) })],
    task_channel_chunk_bytes_max: [beyondBodies(12), "output_stream", (size) => ({ seq: 1, chunk: "x".repeat(size) })],
    progress_message_chars_max: [100_000, "progress", (size) => ({ percent: 1, message: "x".repeat(size) })],
  };
  for (const [setting, [value, event, payload]] of Object.entries(PUSHES)) {
    test(`${setting} can be raised by itself, and names itself`, async (t) => {
      const [server, open] = [await Server.start({ set: [`limits.${setting}=${value}`] }), []];
      t.after(() => (open.forEach((close) => close()), server.end()));
      const { provider, task } = await cast(server);
      const line = await (await Fleet.make(server, open)).line(provider, { topic: `task:${task.id}` });
      assert.equal((await line.push(event, payload(value + 1))).setting, `limits.${setting}`);
      assert.equal((await line.push(event, payload(value))).reason, undefined);
    });
  }
});
