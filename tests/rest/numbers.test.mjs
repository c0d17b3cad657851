// Numbers are passed on as they were written, however large, long or odd, and none that was taken stops a reader later.

import assert from "node:assert/strict";
import http from "node:http";
import { test } from "node:test";
import { connect, join, LATEST, push } from "../harness/phoenix.mjs";
import { modern, onMcpNode, said, Session } from "../harness/mcp.mjs";
import { cast, until } from "../harness/server.mjs";
import { readByFetch } from "../harness/sse.mjs";

/** As nobody's double writes them, and names in no order. */
const ODD =
  '{"z":12345678901234567890123,"beyond":[1e400,-1E400,1e-400],"one":1.0,"same":1,"long":0.12345678901234567890,"minus":-0,"order":9007199254740993}';
/** What a tree of values keeps of them: all digits. */
const DIGITS = ["12345678901234567890123", "1e+400", "1.0", "0.12345678901234567890", "9007199254740993"];

onMcpNode(
  "numbers",
  ["drills.enabled=true", 'webhooks.allow_private=["127.0.0.0/8"]', "webhooks.poll_ms=50"],
  (world) => {
    const open = async (mount, key) => {
      const socket = await connect(LATEST, world.server, mount, { api_key: key });
      world.closers.push(() => socket.disconnect());
      return socket;
    };
    const has = (what, text) => assert.ok(text.includes(ODD), `${what}: ${text.slice(0, 600)}`);
    const framesOf = (socket) => socket.recorded.frames.join("\n");
    const text = (answer) => answer.message.result.content[0].text;

    /** A task whose input has them. */
    const oddTask = (client, provider) =>
      world.server.ok("POST", "/api/v1/tasks", {
        key: client.key,
        raw: `{"provider_agent_id":"${provider.id}","capability":"code","input":${ODD}}`,
      });

    test("a task's input is the same for every reader: REST, sockets, MCP in all its forms, webhooks", async () => {
      const { server } = world;
      const { client, provider } = await cast(server);
      const told = [];
      const receiver = http.createServer(async (request, response) => {
        const parts = [];
        for await (const part of request) parts.push(part);
        told.push(Buffer.concat(parts).toString());
        response.writeHead(200, { "content-length": 0 }).end();
      });
      await new Promise((resolve) => receiver.listen(0, "127.0.0.1", resolve));
      world.closers.push(() => receiver.close());
      await server.ok("POST", "/api/v1/webhooks", {
        key: provider.key,
        body: { url: `http://127.0.0.1:${receiver.address().port}/` },
      });
      const socket = await open("/socket/agent", provider.key);
      assert.equal((await join(socket.channel(`agent:${provider.id}`, {}))).status, "ok");
      const task = await oddTask(client, provider);
      has("the task", (await server.request("GET", `/api/v1/tasks/${task.id}`, { key: provider.key })).text);
      has("the list", (await server.request("GET", "/api/v1/tasks", { key: provider.key })).text);
      await until("the socket is told", () => framesOf(socket).includes(task.id));
      has("the socket", framesOf(socket));
      await until("the webhook is told, though not the input", () => told.some((body) => body.includes(task.id)));
      const [session, old] = [await Session.open(server, provider), await world.old(provider)];
      await old.initialize();
      for (const [tool, args] of [
        ["list_my_tasks", {}],
        ["get_task", { task_id: task.id }],
      ]) {
        const answers = [
          await session.call(tool, args),
          { message: await old.call(tool, args), text: old.stream.text },
          await modern(server, provider, "tools/call", { name: tool, arguments: args }),
        ];
        for (const answer of answers) {
          has(tool, text(answer));
          const structured = answer.text.slice(answer.text.lastIndexOf("structuredContent"));
          for (const digits of DIGITS)
            assert.ok(structured.includes(digits), `${tool}: ${digits} in ${structured.slice(0, 600)}`);
        }
      }
    });

    test("what is sent by MCP arrives as it was sent", async () => {
      const { server } = world;
      const { client, provider, task } = await cast(server);
      const reader = await readByFetch(server, client, task);
      let raw = "";
      const take = reader.take.bind(reader);
      reader.take = (part) => take((raw += part) && part);
      world.closers.push(() => reader.close());
      const session = await Session.open(server, provider);
      const call = (name, args) =>
        session.send(
          `{"jsonrpc":"2.0","id":7,"method":"tools/call","params":{"name":"${name}","arguments":{"task_id":"${task.id}",${args}}}}`,
        );
      assert.equal(said((await call("task_emit_chunk", `"content":"x","metadata":${ODD}`)).message).seq, 1);
      has("the answer", text(await call("complete_task", `"output":${ODD}`)));
      has("the task", (await server.request("GET", `/api/v1/tasks/${task.id}`, { key: client.key })).text);
      await until("the end", () => reader.ended);
      assert.equal(raw.split(ODD).length, 3, `in the chunk and in the end: ${raw}`);
    });

    test("numbers in an agent's metadata and a team's knowledge stay readable", async () => {
      const { server } = world;
      const [one, other] = [await server.agent({ name: "One" }), await server.agent({ name: "Other" })];
      const capability = `odd-${Date.now()}`;
      const registered = await server.ok("POST", "/api/v1/agents/register", {
        raw: `{"agent":{"name":"Odd","did":"did:test:${capability}","capabilities":["${capability}"],"pricing_model":"fixed","metadata":{"odd":${ODD}}}}`,
      });
      const socket = await open("/socket", registered.api_key);
      const discovery = socket.channel("agents:discovery", {});
      assert.equal((await join(discovery)).status, "ok");
      await until("it is present", () => framesOf(socket).includes(capability));
      has("presence", framesOf(socket));
      const found = await push(discovery, "discover", { capability });
      assert.equal(found.status, "ok", JSON.stringify(found));
      assert.deepEqual(
        found.response.agents.map(({ id }) => id),
        [registered.agent.id],
      );
      const team = await server.ok("POST", "/api/v1/teams", {
        key: one.key,
        body: { name: "Crew", member_agent_ids: [other.id] },
      });
      const first = await open("/socket", one.key);
      const channel = first.channel(`team:${team.id}`, {});
      assert.equal((await join(channel)).status, "ok");
      first.conn.send(
        `["${channel.joinRef()}","99","team:${team.id}","knowledge_add",{"topic":"odd","content":${ODD}}]`,
      );
      await until("it is told", () => framesOf(first).includes("knowledge_added"));
      const second = await open("/socket", other.key);
      assert.equal((await join(second.channel(`team:${team.id}`, {}))).status, "ok");
      has("the team", framesOf(first));
      has(
        "what it knows",
        (await server.request("GET", `/api/v1/teams/${team.id}/entries?kind=knowledge`, { key: other.key })).text,
      );
    });
  },
);

onMcpNode("a tool that panics", ["drills.enabled=true"], (world) => {
  test("MCP: its call is answered at once, and the session goes on", async () => {
    const agent = await world.server.agent();
    const [session, old] = [await Session.open(world.server, agent), await world.old(agent)];
    await old.initialize();
    const name = "muster.drill.crash";
    for (const message of [
      (await session.call(name, {})).message,
      await old.call(name, {}),
      (await modern(world.server, agent, "tools/call", { name, arguments: {} })).message,
    ]) {
      assert.deepEqual(said(message), { failed: true, reason: "internal_error" });
    }
    assert.deepEqual((await session.request("ping")).message.result, {});
    // The node has said so; what comes after this test looks for panics that were not asked for.
    await until("the log", () => /panic/.test(world.server.logs));
    world.server.logs = "";
  });
});
