// Every generation of the Agents SDK's clients, and the corners of their wire.

import assert from "node:assert/strict";
import { once } from "node:events";
import { describe, test } from "node:test";
import WebSocket from "ws";
import { becomes, exchange, World } from "../harness/hosted-world.mjs";
import { frames, messages } from "../harness/hosting.mjs";
import { mountAgent } from "./lib/react.mjs";
import { until } from "../harness/server.mjs";

/** The first is 0.0.20, the last 0.36.0. */
const RELEASES = [
  "agents-sdk",
  "agents-sdk-0.0.24",
  "agents-sdk-0.0.36",
  "agents-0.0.43",
  "agents-0.3.10",
  "agents-0.14.0",
  "agents-0.24.0",
  "agents",
];
const WITH_CALLS = RELEASES.slice(2);

async function assertCalls(caller) {
  const chunks = [];
  assert.equal(await caller.call("spell", ["abc"], { onChunk: (chunk) => chunks.push(chunk) }), 3);
  assert.deepEqual(chunks, ["a", "b", "c"]);
  await assert.rejects(caller.call("fail", []), { message: "it cannot be done" });
}

describe("clients of the Agents SDK", () => {
  const world = World.ofSuite(() =>
    world.host("agents.mjs", { args: ["--as", "AIAssistant=Echo", "--as", "LOUD_AGENT=Echo"] }),
  );

  /** A client of the newest release sees what `writer` sets, and the other way round. */
  async function assertSharedState(name, writer, read) {
    const newest = await world.ready("counter", name);
    await becomes(read, newest.state);
    const count = newest.state.count + 10;
    writer.setState({ count });
    await becomes(() => newest.state, { count });
    await newest.call("add", [1]);
    await becomes(read, { count: count + 1 });
  }

  for (const release of RELEASES) {
    test(`${release}: AgentClient and agentFetch do all that they know`, async () => {
      const { AgentClient: Client, agentFetch } = await import(`${release}/client`);
      const speaker = world.connect("Echo", "releases", { Client });
      speaker.binaryType = "arraybuffer";
      assert.equal(await exchange(speaker, "hellö"), "hellö");
      assert.deepEqual([...new Uint8Array(await exchange(speaker, new Uint8Array([0, 255])))], [0, 255]);
      assert.equal(
        await (
          await agentFetch({ host: world.address, agent: "Echo", name: "releases" }, { method: "POST", body: "hi" })
        ).text(),
        "hi",
      );
      if (!WITH_CALLS.includes(release)) return;
      let state;
      const caller = world.connect("Counter", release, { Client, onStateUpdate: (next) => (state = next) });
      await assertSharedState(release, caller, () => state);
      await assertCalls(caller);
    });

    test(`${release}: useAgent does all that it knows`, async () => {
      const { useAgent } = await import(`${release}/react`);
      const query = release === "agents-sdk" ? { _state: "prefixed" } : {};
      const view = await mountAgent(world, useAgent, { agent: "Counter", name: release, query });
      await assertSharedState(release, view.agent, () => view.state);
      if (WITH_CALLS.includes(release)) await assertCalls(view.agent);
      assert.ok(!frames(view).includes("cf_agent_state"), "a state was shown as a message");
    });
  }

  test("the oldest useAgent gets state in its own form once it has written some", async () => {
    const view = await mountAgent(world, (await import("agents-sdk/react")).useAgent, {
      agent: "counter",
      name: "oldest",
    });
    const newest = await world.ready("counter", "oldest");
    view.agent.setState({ count: 1 });
    await becomes(() => newest.state, { count: 1 });
    await newest.call("add", [1]);
    await becomes(() => view.state, { count: 2 });
    assert.deepEqual(messages(newest), []);
  });

  test("a class is found by its own name and by the clients' spelling, and identity repeats what was asked for", async () => {
    for (const [className, spelled] of [
      ["AIAssistant", "a-i-assistant"],
      ["LOUD_AGENT", "loud-agent"],
    ]) {
      const named = await world.ready(className, "Zoë's room");
      assert.deepEqual([named.agent, named.name], [spelled, "Zoë's room"]);
      assert.equal((await world.fetch(`${className}/default`)).status, 201);
    }
    assert.equal((await world.ready("echo", undefined, { path: "some/path" })).name, "default");
  });

  test("stateFollows is announced exactly when there is a state, be it null, 0 or false", async () => {
    const first = await world.ready("echo", "falsy");
    assert.ok(!JSON.parse(first.heard[0]).stateFollows);
    for (const state of [null, 0, false]) {
      await first.call("write", [state]);
      const next = await world.ready("echo", "falsy");
      assert.deepEqual([JSON.parse(next.heard[0]).stateFollows, next.state], [true, state]);
    }
  });

  test("a write is not echoed to its sender, but reaches another client", async () => {
    const [writer, twin] = [await world.ready("echo", "twins"), await world.ready("echo", "twins")];
    writer.setState("mine");
    await becomes(() => twin.state, "mine");
    await exchange(writer, "after");
    assert.deepEqual(frames(writer), ["cf_agent_identity", "cf_agent_mcp_servers"]);
  });

  test("frames that only resemble the SDK's are messages, and a null, which would crash clients, is not passed on", async () => {
    const speaker = await world.ready("echo", "lookalikes");
    const texts = [
      '{"type":"cf_agent_state"}',
      '{"type":"rpc","id":"1","method":"write"}',
      '{"type":"rpc","id":"1","method":7,"args":[]}',
      "{",
      "[]",
      "",
    ];
    for (const text of ["null", " null\n", ...texts]) speaker.send(text);
    await becomes(() => speaker.heard.slice(2), texts);
  });

  test("a chat client that asks for a stream to resume is told that there is none", async () => {
    const chat = await world.ready("counter", "chat");
    chat.send(JSON.stringify({ type: "cf_agent_stream_resume_request", probeId: "p1" }));
    await becomes(() => JSON.parse(chat.heard.at(-1)), {
      type: "cf_agent_stream_resume_none",
      reason: "idle",
      probeId: "p1",
    });
  });

  test("the capnweb transport and sub-agents are refused with a code that stops the client", async () => {
    for (const options of [{ query: { __agents_transport: "capnweb" } }, { path: "sub/counter/child" }]) {
      const refused = world.connect("echo", "parent", options);
      const [code] = await until("it is closed", () => refused.closes[0]);
      assert.ok(code === 1008 || code >= 4000, `${code}`);
      assert.deepEqual([refused.heard, refused.shouldReconnect], [[], false]);
    }
  });

  test("a class that no host has had is 400, or 1013 so that the client tries again", async () => {
    assert.equal((await world.fetch("unknown/default")).status, 400);
    const early = world.connect("unknown", "default");
    await becomes(() => early.closes[0]?.[0], 1013);
  });

  test("a page of another origin may use agentFetch, and Muster answers the preflight itself", async () => {
    const origin = "http://localhost:5173";
    const asked = { origin, "access-control-request-method": "POST", "access-control-request-headers": "content-type" };
    const preflight = await world.fetch("echo/cors", { method: "OPTIONS", headers: asked });
    assert.deepEqual([preflight.ok, preflight.headers.get("x-method")], [true, null]);
    for (const { headers } of [preflight, await world.fetch("echo/cors", { method: "POST", headers: { origin } })]) {
      assert.ok(["*", origin].includes(headers.get("access-control-allow-origin")));
    }
  });

  test("a bare WebSocket gets a sub-protocol it offered, an id, pongs and its close code back", async () => {
    const socket = new WebSocket(`${world.server.ws}/agents/echo/bare`, ["chat", "other"]);
    const heard = [];
    socket.on("message", (data) => heard.push(JSON.parse(data)));
    await once(socket, "open");
    assert.equal(socket.protocol, "chat");
    socket.send("about");
    assert.match((await until("the answer", () => heard[2])).tags[0], /^.{8,}$/);
    assert.deepEqual(heard[1], {
      type: "cf_agent_mcp_servers",
      mcp: { prompts: [], resources: [], servers: {}, tools: [] },
    });
    socket.ping();
    await once(socket, "pong");
    socket.close(4567);
    assert.equal((await once(socket, "close"))[0], 4567);
  });
});
