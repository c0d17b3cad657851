// A right credential is found among values that gateways and applications send under the same names.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { handshakeStatus, query } from "../harness/bare.mjs";
import { connectByPolling } from "../harness/longpoll.mjs";
import { connect, join, VERSIONS } from "../harness/phoenix.mjs";
import { Server } from "../harness/server.mjs";

const GATEWAY = { apikey: "kong-key" };

describe("a right credential among others", () => {
  let server, agent, user, shown;
  before(async () => {
    server = await Server.start();
    user = await server.user();
    agent = await server.agent({ owner: user });
    shown = [{ "x-api-key": agent.key }, { "api-key": agent.key }, { authorization: `Bearer ${agent.key}` }];
  });
  after(() => server?.end());

  test("a gateway's key in a header does not hide the right credential, over REST and MCP", async () => {
    for (const headers of shown) {
      const answer = await server.request("GET", `/api/v1/agents/${agent.id}`, { headers: { ...GATEWAY, ...headers } });
      assert.equal(answer.status, 200, `${Object.keys(headers)}: ${answer.text}`);
      const asked = {
        jsonrpc: "2.0",
        id: 1,
        method: "initialize",
        params: { protocolVersion: "2025-06-18", capabilities: {}, clientInfo: { name: "t", version: "1" } },
      };
      const mcp = await server.request("POST", "/mcp", {
        headers: { ...GATEWAY, ...headers, accept: "application/json, text/event-stream" },
        body: asked,
      });
      assert.equal(mcp.status, 200, `${Object.keys(headers)}: ${mcp.text}`);
    }
  });

  test("an application's parameter does not hide the right credential, over WebSockets and long-polls", async () => {
    const mounts = {
      "/socket": ["token", "apikey"],
      "/socket/agent": ["token", "session_token", "apikey"],
      "/user_socket": ["api_key", "session_token", "apikey"],
    };
    for (const [mount, names] of Object.entries(mounts)) {
      for (const name of names) {
        for (const headers of shown) {
          const params = query({ vsn: "2.0.0", agent_id: agent.id, [name]: "of-the-application" });
          const what = `${mount} ${name} ${Object.keys(headers)}`;
          assert.equal(
            await handshakeStatus(server, `${mount}/websocket${params}`, { headers: { ...GATEWAY, ...headers } }),
            101,
            what,
          );
          const polled = await server.request("GET", `${mount}/longpoll${params}`, {
            headers: { ...GATEWAY, ...headers },
          });
          assert.equal(polled.body.status, 410, `${what}: a session`);
        }
      }
    }
  });

  for (const version of VERSIONS.filter((version) => version.startsWith("1.8"))) {
    test(`phoenix ${version} opens by its authToken beside a parameter called token`, async () => {
      const params = { token: "app-session" };
      for (const open of [
        () => connect(version, server, "/socket", params, { authToken: agent.key }),
        () => connectByPolling(version, server.url, "/socket", params, { authToken: agent.key }),
      ]) {
        const socket = await open();
        assert.equal((await join(socket.channel("agents:discovery", {}))).status, "ok");
        socket.disconnect();
      }
    });
  }
});
