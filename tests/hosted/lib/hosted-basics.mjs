// What holds for the library of every language. Its hosts have these classes, as in programs/chat-agent.mjs and programs/agents.mjs:
//
// dialogue-agent  ChatAgent, which logs a line with "WS closed" for each client that goes
// slow            takes 6 s in onConnect, then sends "welcome"; echoes; has an initial state
// counter         state {count: 0}, refuses a count that is no number; add(by), nothing(), fail(), slow(ms), spell(text); no onRequest
// echo            answers a request with 201, its body and x-method; at …/parts with "part N ü\n" four times, 500 ms apart

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { describe, test } from "node:test";
import { agentFetch } from "agents/client";
import { useAgent } from "agents/react";
import { transform } from "esbuild";
import WebSocket from "ws";
import { plainExample, reactExample } from "../programs/published-clients.mjs";
import { assertOnTime } from "../../harness/exact-times.mjs";
import { becomes, World } from "../../harness/hosted-world.mjs";
import { frames, messages } from "../../harness/hosting.mjs";
import { mount, mountAgent } from "./react.mjs";
import { sleep, until } from "../../harness/server.mjs";

class AuthorizedSocket extends WebSocket {
  constructor(url, protocols) {
    super(url, protocols, { headers: { authorization: "Bearer anything" } });
  }
}

/** Runs an example with a release of the SDK: its variable `name`, and the lines it logs. */
async function runExample(source, name, release, host) {
  const modules = {
    "agents-sdk/client": await import(`${release}/client`),
    "agents-sdk/react": await import(`${release}/react`),
    "react/jsx-runtime": await import("react/jsx-runtime"),
  };
  const { code } = await transform(source, { loader: "jsx", jsx: "automatic", format: "cjs" });
  const lines = [];
  const log = (...words) => lines.push(words.join(" "));
  const value = new Function("require", "console", "host", `${code}; return ${name};`)(
    (id) => modules[id],
    { log },
    host,
  );
  return { value, lines, logs: (line) => until(line, () => lines.includes(line)) };
}

/** `start(server, agent)` gives a Hosting, or a list of them. */
export function hostedBasics(title, start) {
  describe(title, { concurrency: true }, () => {
    let hosts;
    const world = World.ofSuite(async () => {
      hosts = [await start(world.server, world.agent)].flat();
      for (const hosting of hosts) world.atEnd(() => hosting.kill());
    });

    test("the published examples run as they are written, and a client without Authorization is sent away", async () => {
      globalThis.WebSocket = AuthorizedSocket;
      const closesLogged = () => hosts.flatMap(({ logs }) => logs.match(/WS closed/g) ?? []).length;
      let closes = 0;
      for (const release of ["agents", "agents-sdk"]) {
        const plain = await runExample(plainExample, "connection", release, world.address);
        world.atEnd(() => plain.value.close());
        await plain.logs('Received: {"type":"inquiry","content":"What patterns do you see?"}');
        plain.value.close();
        await becomes(closesLogged, (closes += 1));

        const react = await runExample(reactExample, "AgentInterface", release, world.address);
        let socket;
        globalThis.WebSocket = class extends AuthorizedSocket {
          constructor(...args) {
            socket = super(...args);
          }
        };
        const page = mount(react.value);
        world.atEnd(page.unmount);
        await react.logs("Connection established");
        page.element.querySelector("button").click();
        await react.logs('Understanding received: {"type":"inquiry","content":"What insights have you gathered?"}');
        // A hook that is unmounted has stopped listening before its socket closes.
        socket.close(1000);
        await react.logs("Connection closed");
        page.unmount();
        await becomes(closesLogged, (closes += 1));
      }
      const stranger = world.connect("dialogue-agent", "insight-seeker");
      stranger.send("let me in");
      await becomes(() => stranger.closes, [[4000, "Unauthorized"]]);
      assert.equal(stranger.shouldReconnect, false);
      assert.deepEqual(messages(stranger), []);
    });

    test("a slow onConnect costs no second connect, and messages wait for it", async () => {
      const early = world.connect("slow", "order");
      early.send("first");
      await becomes(() => messages(early), ["welcome", "first"]);
      assert.deepEqual(frames({ heard: early.heard.slice(0, 3) }), [
        "cf_agent_identity",
        "cf_agent_state",
        "cf_agent_mcp_servers",
      ]);
      assert.equal(early.heard.length, 5);
      assert.deepEqual(early.closes, []);
    });

    test("two hooks and the host have the same state after writes in turn, a refused one, and 1,000 that cross", async () => {
      const [a, b] = await Promise.all(
        [0, 1].map(() => mountAgent(world, useAgent, { agent: "counter", name: "shared" })),
      );
      const allHave = async (count) => {
        await becomes(() => [a.state, b.state], [{ count }, { count }]);
        assert.equal(await a.agent.call("add", [0]), count);
        // Behind the state that this call has sent to both.
        await b.agent.call("nothing");
      };
      await allHave(0);
      a.agent.setState({ count: 1 });
      await allHave(1);
      b.agent.setState({ count: 2 });
      await allHave(2);
      await a.agent.call("add", [3]);
      await allHave(5);
      b.agent.setState({ count: "many" });
      await becomes(() => b.errors, ["State update rejected"]);
      await allHave(5);

      for (let n = 1; n <= 1_000; n += 1) {
        a.agent.setState({ count: n });
        b.agent.setState({ count: -n });
        if (n % 50 === 0) await sleep(1);
      }
      await Promise.all([a, b].map(({ agent }) => agent.call("nothing")));
      const { count } = (await world.ready("counter", "shared")).state;
      assert.equal(Math.abs(count), 1_000);
      await becomes(() => [a.state, b.state], [{ count }, { count }]);
      await allHave(count);
    });

    test("calls give values, errors and chunks, overlap, and come after the state they set", async () => {
      const caller = await world.ready("counter", "calls");
      assert.equal(await caller.call("add", [2]), 2);
      assert.deepEqual(frames(caller).slice(-2), ["cf_agent_state", "rpc"]);
      assert.deepEqual(caller.state, { count: 2 });
      assert.equal(await caller.call("nothing"), undefined);
      await assert.rejects(caller.call("fail"), { message: "it cannot be done" });
      await assert.rejects(caller.call("fly"), { message: "Method fly does not exist" });

      const text = randomBytes(500).toString("hex");
      const chunks = [];
      assert.equal(await caller.call("spell", [text], { onChunk: (chunk) => chunks.push(chunk) }), 1_000);
      assert.deepEqual(chunks, [...text]);

      const calls = [caller.call("slow", [4_000]), caller.call("add", [1])];
      assert.equal(await Promise.race(calls), 3);
      assert.equal(await calls[0], "after 4000");
    });

    test("requests carry bytes both ways, responses come in parts, and without onRequest it is 404", async () => {
      const echo = { host: world.address, agent: "echo", name: "http" };
      const body = randomBytes(1024 * 1024);
      const echoed = await agentFetch(echo, { method: "PUT", body });
      assert.deepEqual([echoed.status, echoed.headers.get("x-method")], [201, "PUT"]);
      assert.ok(body.equals(Buffer.from(await echoed.arrayBuffer())));

      const asked = Date.now();
      const parts = [];
      for await (const part of (await agentFetch({ ...echo, path: "parts" })).body) {
        if (parts.length === 0) assertOnTime(Date.now() - asked, 200);
        parts.push(part);
      }
      assert.ok(parts.length > 1, "it came in one piece");
      assert.equal(Buffer.concat(parts).toString(), "part 0 ü\npart 1 ü\npart 2 ü\npart 3 ü\n");

      const absent = await agentFetch({ ...echo, agent: "counter" });
      assert.deepEqual([absent.status, await absent.text()], [404, "Not implemented"]);
    });
  });
}
