// How quickly an agent with many topics has them again, and what still counts against its rate of joins.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { after, afterEach, before, describe, test } from "node:test";
import { Bare } from "../harness/bare.mjs";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { MAIN } from "../harness/mounts.mjs";
import { connect, join, LATEST, push } from "../harness/phoenix.mjs";
import { Server, until } from "../harness/server.mjs";
import { rate } from "../harness/streams.mjs";

describe("coming back with many topics", () => {
  const opened = [];
  let server, client, provider;
  before(async () => {
    // None comes back while a test runs.
    server = await Server.start({ set: [`limits.joins_per_agent=${rate(10, 1, 600_000)}`] });
  });
  afterEach(() => opened.splice(0).forEach((close) => close()));
  after(() => server?.end());
  const agents = async () => ([client, provider] = [await server.agent(), await server.agent()]);
  const open = async (agent) => {
    const socket = await Bare.open(server, MAIN, { api_key: agent.key });
    opened.push(() => socket.end());
    return socket;
  };
  const reasons = async (socket, topics) => {
    const answers = [];
    for (const topic of topics) answers.push((await socket.join(topic)).response.reason ?? "ok");
    return answers;
  };

  test("phoenix joins forty open tasks at once, and again after each drop, beside what else it had", async () => {
    await agents();
    const topics = ["agents:discovery", `analytics:agent:${provider.id}`, "analytics:global"];
    for (let n = 0; n < 40; n++) topics.push(`task:${(await server.task(client, provider)).id}`);
    const socket = await connect(
      LATEST,
      server,
      "/socket",
      { api_key: provider.key },
      { reconnectAfterMs: () => 20, rejoinAfterMs: () => 60_000 },
    );
    opened.push(() => socket.disconnect());
    const refused = [];
    let joined = 0;
    for (const topic of topics) {
      const channel = socket.channel(topic, {});
      channel
        .join()
        .receive("ok", () => joined++)
        .receive("error", (why) => refused.push(why.reason));
    }
    for (let drop = 1; drop <= 6; drop++) {
      await until("all are joined", () => joined === topics.length || refused.length > 0);
      assert.deepEqual(refused, [], `after ${drop - 1} drops`);
      joined = 0;
      socket.conn.close();
    }
    await until("all are joined", () => joined === topics.length || refused.length > 0);
    assert.deepEqual(refused, []);
  });

  test("each topic is free once on a connection, and refused joins always count", async () => {
    await agents();
    const task = await server.task(client, provider);
    const first = await open(provider);
    const topic = `task:${task.id}`;
    assert.deepEqual(await reasons(first, ["agents:discovery", topic]), ["ok", "ok"], "one is paid for");
    first.end();
    await until(
      "the server has noticed",
      async () => (await server.ok("GET", `/api/v1/agents/${provider.id}`, { key: provider.key })).online === false,
    );
    const second = await open(provider);
    assert.deepEqual(await reasons(second, ["agents:discovery", topic]), ["ok", "ok"], "none is");
    assert.deepEqual(await reasons(second, ["agents:discovery", topic, topic]), ["ok", "ok", "ok"], "three are");
    const strange = Array.from({ length: 8 }, (_, n) => `task:${UNKNOWN_ID.slice(0, -1)}${n}`);
    assert.deepEqual(await reasons(second, strange), [
      ...Array(6).fill("unauthorized"),
      "rate_limited",
      "rate_limited",
    ]);
    assert.deepEqual(await reasons(second, ["analytics:global"]), ["rate_limited"], "new ones wait");
    const another = await server.task(client, provider);
    assert.deepEqual(await reasons(second, [`task:${another.id}`]), ["ok"], "an open task does not");
  });

  test("phoenix asks for a lost task again and again, and that costs its agent no other join", async () => {
    await agents();
    const other = await server.agent();
    const [kept, lost] = [await server.task(client, provider), await server.task(client, provider)];
    await server.ok("POST", `/api/v1/tasks/${lost.id}/reassign`, {
      key: client.key,
      body: { provider_agent_id: other.id },
    });
    const socket = await open(provider);
    assert.deepEqual(await reasons(socket, Array(9).fill(`task:${lost.id}`)), Array(9).fill("unauthorized"));
    assert.deepEqual(
      await reasons(socket, Array(11).fill(`task:${UNKNOWN_ID}`)),
      [...Array(10).fill("unauthorized"), "rate_limited"],
      "one topic still has the limit",
    );
    assert.deepEqual(await reasons(socket, ["agents:discovery", `task:${kept.id}`]), ["ok", "ok"]);
    await server.ok("POST", `/api/v1/tasks/${lost.id}/reassign`, {
      key: client.key,
      body: { provider_agent_id: provider.id },
    });
    assert.deepEqual(await reasons(socket, [`task:${lost.id}`]), ["ok"], "it is given back");
  });

  test("a join that came before the old connection had ended is free once it has", async () => {
    await agents();
    const [first, second] = [await open(provider), await open(provider)];
    const paid = Array(11).fill("agents:discovery");
    assert.deepEqual(await reasons(first, paid), [...Array(10).fill("ok"), "rate_limited"]);
    assert.deepEqual(
      await reasons(second, ["agents:discovery"]),
      ["rate_limited"],
      "it is not known yet that it came back",
    );
    first.end();
    await until("it has its topic again", async () => (await reasons(second, ["agents:discovery"]))[0] === "ok");
    assert.deepEqual(await reasons(second, ["agents:discovery"]), ["rate_limited"], "once");
  });

  test("an id in other letters is no other topic", async () => {
    await agents();
    const { id } = await server.task(client, provider);
    const socket = await open(provider);
    assert.equal((await reasons(socket, Array(11).fill("agents:discovery"))).at(-1), "rate_limited");
    assert.deepEqual(await reasons(socket, [`task:${id}`, `task:${id.toUpperCase()}`]), ["ok", "rate_limited"]);
  });

  test("the reader that docs/protocol/streams.md shows has each chunk once, over lost connections", async () => {
    await agents();
    const page = await readFile(new URL("../../docs/protocol/streams.md", import.meta.url), "utf8");
    const [shown] = /let last;[^]*?"output_stream"[^\n]*\n/.exec(page);
    const read = new Function("socket", "task", "got", shown.replace("…", "got.push(chunk);") + "return channel;");
    const task = await server.task(client, provider);
    const dial = async (agent) => {
      const socket = await connect(
        LATEST,
        server,
        "/socket",
        { api_key: agent.key },
        { reconnectAfterMs: () => 20, rejoinAfterMs: () => 20 },
      );
      opened.push(() => socket.disconnect());
      return socket;
    };
    const output = (await dial(provider)).channel(`task:${task.id}`, {});
    assert.equal((await join(output)).status, "ok");
    const say = async (seq) =>
      assert.equal((await push(output, "output_stream", { seq, chunk: `c${seq}` })).status, "ok");
    await say(0);
    const [socket, got] = [await dial(client), []];
    assert.equal((await join(read(socket, task.id, got))).status, "ok");
    for (let seq = 1; seq <= 4; seq++) {
      await until("what was said is read", () => got.length >= seq);
      socket.conn.close();
      await say(seq);
    }
    await until("the last one is read", () => got.includes("c4"));
    assert.deepEqual(got, ["c0", "c1", "c2", "c3", "c4"]);
  });

  test("a reader that comes back has also what came late, whatever the highest seq was", async () => {
    await agents();
    const task = await server.task(client, provider);
    const topic = `task:${task.id}`;
    const socket = await connect(LATEST, server, "/socket", { api_key: provider.key });
    opened.push(() => socket.disconnect());
    const [output, reader] = [socket.channel(topic, {}), await open(client)];
    assert.equal((await join(output)).status, "ok");
    const say = async (seq) =>
      assert.equal((await push(output, "output_stream", { seq, chunk: `c${seq}` })).status, "ok");
    for (const seq of [0, 1, 4]) await say(seq);
    for (const seq of [2, 3, 5]) await say(seq);
    await reader.join(topic, { replay: true, output_after_seq: 4 });
    const seqs = () => reader.events(topic, "output_stream").map(({ seq }) => seq);
    await until("it has them", () => seqs().length === 3);
    assert.deepEqual(seqs(), [2, 3, 5]);
  });

  test("a join of an ended task counts against the rate", async () => {
    await agents();
    const task = await server.task(client, provider);
    await server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: client.key, body: {} });
    const socket = await open(client);
    const topics = Array.from({ length: 11 }, () => `task:${task.id}`);
    assert.deepEqual(await reasons(socket, topics), [...Array(10).fill("ok"), "rate_limited"]);
  });
});

describe("topics whose tasks have ended", () => {
  let server;
  before(async () => {
    server = await Server.start({
      set: ["limits.topics_per_socket_max=4", `limits.chunks_per_agent=${rate(100, 20)}`],
    });
  });
  after(() => server?.end());

  test("a worker that leaves no topic does one task after the other, and comes back to what it missed", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const open = (mount, { key }) => connect(LATEST, server, mount, { api_key: key });
    const [worker, reader, returning] = [
      await open("/socket", provider),
      await open("/socket/agent", client),
      await open("/socket", client),
    ];
    let last;
    for (let n = 0; n < 10; n++) {
      last = await server.task(client, provider);
      const [at, stream] = [worker.channel(`task:${last.id}`, {}), reader.channel(`task_stream:${last.id}`, {})];
      assert.equal((await join(at)).status, "ok", `task ${n}`);
      assert.equal((await join(stream)).status, "ok", `stream ${n}`);
      let ended = false;
      stream.on("stream.done", () => (ended = true));
      assert.equal((await push(at, "complete", { result: n })).status, "ok");
      await until("the end is told", () => ended);
    }
    const back = returning.channel(`task:${last.id}`, { replay: true });
    const ends = [];
    back.on("task_completed", ({ task }) => ends.push(task.output));
    assert.equal((await join(back)).status, "ok");
    await until("the end is told again", () => ends.length === 1);
    assert.deepEqual(ends, [9]);
    for (const socket of [worker, reader, returning]) socket.disconnect();
  });

  test("what a worker has gathered while its line was down is taken whole, faster than its rate", async () => {
    const [client, provider] = [await server.agent(), await server.agent()];
    const task = await server.task(client, provider);
    const socket = await connect(LATEST, server, "/socket/agent", { api_key: provider.key });
    const channel = socket.channel(`agent:${provider.id}`, {});
    assert.equal((await join(channel)).status, "ok");
    const answers = await Promise.all(
      Array.from({ length: 150 }, (_, n) => push(channel, "task.stream_chunk", { task_id: task.id, content: `${n} ` })),
    );
    assert.deepEqual(
      answers.filter(({ status }) => status !== "ok"),
      [],
    );
    const { data } = await server.request("GET", `/api/v1/tasks/${task.id}/stream?after=0`, { key: client.key });
    assert.equal(
      data.chunks.map(({ content }) => content).join(""),
      Array.from({ length: 150 }, (_, n) => `${n} `).join(""),
    );
    socket.disconnect();
  });
});
