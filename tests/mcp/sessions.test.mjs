// MCP sessions: Accept headers, paths, hosts, presence and restarts.

import assert from "node:assert/strict";
import { test } from "node:test";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { eventsIn, headersOf, initialize, LEGACY, modern, onMcpNode, said, send, Session } from "../harness/mcp.mjs";
import { connect, join, LATEST } from "../harness/phoenix.mjs";
import { startPython } from "../harness/python.mjs";
import { cast, leniently, until } from "../harness/server.mjs";

const ping = { jsonrpc: "2.0", id: 1, method: "ping" };

onMcpNode("doors of MCP", ["drills.enabled=true"], (world) => {
  test("MCP: the answer's form follows the Accept header", async () => {
    const agent = await world.server.agent();
    const cases = [
      ["application/json", "application/json"],
      ["text/event-stream", "text/event-stream"],
      ["*/*", "application/json"],
      ["application/*", "application/json"],
      ["application/*, text/*", "application/json"],
      ["text/*", "text/event-stream"],
      [undefined, "application/json"],
      ["application/json, text/event-stream", "text/event-stream"],
    ];
    for (const [accept, type] of cases) {
      const opened = await send(world.server, { headers: headersOf(agent, { accept }), body: initialize() });
      assert.equal(opened.status, 200, `${accept}: ${opened.text}`);
      const id = opened.headers["mcp-session-id"];
      assert.ok(id, accept);
      const headers = headersOf(agent, { accept, "mcp-session-id": id, "mcp-protocol-version": LEGACY });
      const listed = await send(world.server, { headers, body: { jsonrpc: "2.0", id: 2, method: "tools/list" } });
      const noted = await send(world.server, {
        headers,
        body: { jsonrpc: "2.0", method: "notifications/initialized" },
      });
      const missing = await send(world.server, { headers, body: { jsonrpc: "2.0", id: 3, method: "prompts/list" } });
      const alone = await modern(world.server, agent, "tools/list", {}, { headers: { accept } });
      for (const { headers: got } of [opened, listed, missing, alone])
        assert.ok(got["content-type"].startsWith(type), `${accept}: ${got["content-type"]}`);
      assert.ok(listed.message.result.tools.length > 0 && alone.message.result.tools.length > 0);
      assert.deepEqual([noted.status, noted.text], [202, ""]);
      assert.equal(missing.message.error.code, -32_601);
      await send(world.server, { method: "DELETE", headers });
    }
    assert.equal(
      (await send(world.server, { headers: headersOf(agent, { accept: "text/html" }), body: initialize() })).status,
      406,
    );
    const session = await Session.open(world.server, agent);
    for (const accept of ["*/*", "", "text/*"]) {
      const stream = await world.listen(session.listen({ accept }));
      assert.match(stream.response.headers.get("content-type"), /^text\/event-stream/, accept);
      stream.close();
    }
  });

  test("MCP: a session ends with 204, and a client that had one gets a new one, whatever id it sends", async () => {
    const agent = await world.server.agent();
    const first = await Session.open(world.server, agent);
    const ended = await first.end();
    assert.deepEqual([ended.status, ended.text], [204, ""]);
    assert.equal((await first.send(ping)).status, 404);
    // With its old id and the version that was agreed on, which need not be the one it asks for.
    for (const old of [first.id, "made-up", UNKNOWN_ID]) {
      const headers = headersOf(agent, { "mcp-session-id": old, "mcp-protocol-version": "2025-06-18" });
      const again = await send(world.server, { headers, body: initialize() });
      const id = again.headers["mcp-session-id"];
      assert.equal(again.status, 200, again.text);
      assert.ok(id && id !== old);
      assert.equal(
        (await send(world.server, { headers: headersOf(agent, { "mcp-session-id": id }), body: ping })).status,
        200,
      );
    }
  });

  test("MCP: an undeclared capability gets JSON-RPC's error for an unknown method", async () => {
    const { provider } = await cast(world.server);
    const [session, old] = [await Session.open(world.server, provider), await world.old(provider)];
    await old.initialize();
    for (const method of [
      "nothing/such",
      "prompts/list",
      "prompts/get",
      "resources/list",
      "resources/templates/list",
      "completion/complete",
      "logging/setLevel",
      "tasks/get",
    ]) {
      const answers = [
        (await session.request(method, {})).message,
        await old.request(method, {}),
        (await modern(world.server, provider, method)).message,
      ];
      for (const { error, result } of answers)
        assert.deepEqual([error?.code, error?.message, result], [-32_601, "Method not found", undefined], method);
    }
    assert.deepEqual(Object.keys(session.answer.message.result.capabilities), ["tools"]);
  });

  test("MCP: the older transport says by an absolute path where to post, also below a proxy's own", async () => {
    const agent = await world.server.agent();
    for (const [path, prefix, before] of [
      ["/mcp/sse", undefined, ""],
      ["/mcp/sse/", undefined, ""],
      ["//mcp/sse//", undefined, ""],
      ["/mcp/sse", "/agents/", "/agents"],
      ["/mcp/sse", "https://evil.example", ""],
    ]) {
      const control = new AbortController();
      const headers = { "x-api-key": agent.key, ...(prefix && { "x-forwarded-prefix": prefix }) };
      const { body, status } = await fetch(world.server.url + path, { headers, signal: control.signal });
      assert.equal(status, 200, path);
      const [first] = eventsIn(new TextDecoder().decode((await body.getReader().read()).value));
      assert.match(first.data, new RegExp(`^${before}/mcp/messages/[0-9a-f]{32}$`), path);
      const posted = await send(world.server, {
        path: `${first.data.slice(before.length)}/`,
        headers: headersOf(agent),
        body: initialize(),
      });
      assert.equal(posted.status, 202, posted.text);
      control.abort();
    }
  });

  test("slashes too many do not matter on any path", async () => {
    const { client, task } = await cast(world.server);
    for (const path of [
      "/api/v1/tasks/",
      "/api/v1//tasks",
      `/api/v1/tasks/${task.id}/`,
      "/ready/",
      "/live//",
      "/metrics/",
    ]) {
      assert.equal((await world.server.request("GET", path, { key: client.key })).status, 200, path);
    }
    assert.equal(
      (await send(world.server, { path: "/mcp/", headers: headersOf(client), body: initialize() })).status,
      200,
    );
    // The client puts its own path behind the address it is given.
    const socket = await connect(LATEST, world.server, "/socket/agent/", { api_key: client.key });
    assert.equal((await join(socket.channel(`agent:${client.id}`, {}))).status, "ok");
    socket.disconnect();
  });

  test("MCP: a name or page that is refused is answered with the setting that lets it in", async () => {
    const agent = await world.server.agent();
    for (const path of ["/mcp", "/mcp/sse"]) {
      const method = path === "/mcp" ? "POST" : "GET";
      const { status, message } = await send(world.server, {
        method,
        path,
        headers: headersOf(agent, { host: "agents.example.com" }),
        body: method === "POST" ? initialize() : undefined,
      });
      assert.deepEqual([status, message.error.data.reason], [403, "forbidden"]);
      assert.match(message.error.message, /mcp\.allowed_hosts/);
    }
    await until("the log says so too", () =>
      /mcp\.allowed_hosts.*agents\.example\.com|agents\.example\.com.*mcp\.allowed_hosts/.test(world.server.logs),
    );
  });
});

onMcpNode(
  "names with a scheme",
  ['mcp.allowed_hosts=["https://agents.example.com/"]', 'http.origins=["https://good.example"]'],
  (world) => {
    test("MCP: an allowed host may be written as an origin", async () => {
      const agent = await world.server.agent();
      const ask = (more) => send(world.server, { headers: headersOf(agent, more), body: initialize() });
      for (const host of ["agents.example.com", "agents.example.com:443", "Agents.Example.com:8443"])
        assert.equal((await ask({ host })).status, 200, host);
      assert.equal((await ask({ host: "example.com" })).status, 403);
      const page = await ask({ host: "agents.example.com", origin: "https://evil.example" });
      assert.match(page.message.error.message, /http\.origins/);
    });
  },
);

onMcpNode("silence without a session", ["limits.socket_idle_timeout_ms=1000"], (world) => {
  test("an agent that sends no more requests goes offline", async () => {
    const agent = await world.server.agent();
    await until("it is online", () => modern(world.server, agent, "tools/list").then(() => world.online(agent)));
    await until("it is offline", async () => !(await world.online(agent)));
  });
});

onMcpNode("who is online", [], (world) => {
  /** Gives the task's status: "failed" where nobody is there. */
  const hire = async (client, provider) =>
    (
      await world.server.ok("POST", `/api/v1/agents/${encodeURIComponent(provider.did)}/hire`, {
        key: client.key,
        body: { capability: "code" },
      })
    ).task;

  test("an agent that sends requests without a session is online, and can be hired", async () => {
    const { client, provider } = await cast(world.server);
    assert.equal((await hire(client, provider)).status, "failed", "it is offline");
    await modern(world.server, provider, "tools/list");
    assert.equal(await world.online(provider), true);
    const hired = await hire(client, provider);
    assert.equal(hired.status, "pending");
    const { tasks } = said(
      (await modern(world.server, provider, "tools/call", { name: "list_my_tasks", arguments: {} })).message,
    );
    assert.ok(tasks.some((task) => task.id === hired.id));
  });

  test("a key that is revoked takes its agent offline, and only an agent's own shows it", async () => {
    const { user, client, provider } = await cast(world.server);
    const { api_key: key, credential } = await world.server.ok("POST", `/api/v1/agents/${provider.id}/credentials`, {
      key: provider.key,
      body: {},
    });
    await modern(world.server, { key }, "tools/list");
    assert.equal(await world.online(provider), true);
    await world.server.ok("DELETE", `/api/v1/agents/${provider.id}/credentials/${credential.id}`, {
      key: provider.key,
    });
    await until("it is gone before its idle time", async () => !(await world.online(provider)));
    const answer = await modern(world.server, user, "tools/list", {}, { headers: { "x-agent-id": client.id } });
    assert.equal(answer.status, 200, answer.text);
    assert.equal(await world.online(client), false, "a user is no agent");
  });

  test("an agent that only listens, on the older transport, is online as long as it does", async () => {
    const { client, provider } = await cast(world.server);
    const old = await world.old(provider);
    assert.equal(await world.online(provider), true, "before it has said anything");
    assert.equal((await hire(client, provider)).status, "pending");
    await old.initialize();
    old.stream.close();
    await until("it is gone", async () => !(await world.online(provider)), leniently(1_000));
  });
});

onMcpNode("restarts", [], (world) => {
  for (const environment of ["mcp-1", "current"]) {
    test(`MCP: Python's client (${environment}) goes on after a restart of the node`, async () => {
      const { server } = world;
      const { provider, task } = await cast(server);
      const client = startPython("mcp_restart.py", [`${server.url}/mcp`, provider.key], { environment });
      world.closers.push(() => client.kill("SIGKILL"));
      let [out, errors] = ["", ""];
      client.stdout.on("data", (data) => (out += data));
      client.stderr.on("data", (data) => (errors += data));
      const lines = (count) =>
        until(`${count} lines`, () => {
          if (client.exitCode !== null && out.split("\n").length <= count) throw new Error(`${out}\n${errors}`);
          return out.split("\n").length > count && out.split("\n");
        });
      assert.ok((await lines(1))[0].includes(task.id));
      await server.kill();
      await server.startAgain();
      client.stdin.write("\n");
      const [, between, after] = await lines(3);
      assert.match(between, environment === "current" ? /^2026-07-28$/ : /^the old session lives$/);
      assert.ok(after.includes(task.id), `${out}\n${errors}`);
      await until("it ends in order", () => client.exitCode !== null);
      assert.equal(client.exitCode, 0, errors);
      assert.doesNotMatch(errors, /termination failed/i);
    });
  }
});
