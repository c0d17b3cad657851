// Log lines name the request, socket or task that they are about.

import assert from "node:assert/strict";
import { once } from "node:events";
import { after, before, describe, test } from "node:test";
import WebSocket from "ws";
import { Session } from "../harness/mcp.mjs";
import { Server, until } from "../harness/server.mjs";

const CRASH = "muster.drill.crash";

describe("a log line", () => {
  let server;

  // A filter that names only modules must not turn the spans off.
  before(
    async () =>
      (server = await Server.start({
        set: ["drills.enabled=true", 'log.level="muster_node::auth=info,muster_node::logging=error"'],
      })),
  );
  after(() => server?.end());

  /** Does something, and returns its result with the span of the first line that has the text. */
  async function logged(text, action) {
    const from = server.logs.length;
    const result = await action();
    const line = await until(`the log has ${text}`, () =>
      server.logs
        .slice(from)
        .split("\n")
        .slice(0, -1)
        .find((line) => line.includes(text)),
    );
    return { result, span: JSON.parse(line).span };
  }

  for (const [method, path] of [
    ["GET", "/api/v1/tasks"],
    ["POST", "/mcp"],
    ["GET", "/socket/websocket?vsn=2.0.0"],
    ["GET", "/socket/longpoll?vsn=2.0.0"],
  ]) {
    test(`about ${method} ${path} has the id that its client got`, async () => {
      const { result, span } = await logged("refused access", () => server.request(method, path));
      assert.deepEqual(span, { name: "request", request_id: result.headers.get("x-request-id") });
    });
  }

  test("about an MCP tool has the id of its call, not of its session", async () => {
    const session = await Session.open(server, await server.agent());
    const { result, span } = await logged("crash drill", () => session.call(CRASH, {}));
    assert.deepEqual(span, { name: "request", request_id: result.headers["x-request-id"] });
  });

  test("about a socket has the id of its handshake", async (t) => {
    const agent = await server.agent();
    const socket = new WebSocket(`${server.ws}/socket/agent/websocket?vsn=2.0.0&api_key=${agent.key}`);
    t.after(() => socket.terminate());
    const [[handshake]] = await Promise.all([once(socket, "upgrade"), once(socket, "open")]);
    const push = (event) => socket.send(JSON.stringify(["1", "1", `agent:${agent.id}`, event, {}]));
    push("phx_join");
    const { span } = await logged("crash drill", () => push(CRASH));
    assert.deepEqual(span, { name: "socket", request_id: handshake.headers["x-request-id"] });
  });

  test("about a stream has the id of its task", async () => {
    const task = await server.task(await server.agent(), await server.agent());
    const { span } = await logged("drill", () =>
      server.ok("POST", `/api/v1/admin/drills/streams/${task.id}/crash`, { token: server.adminToken }),
    );
    assert.deepEqual(span, { name: "task", task_id: task.id });
  });
});
