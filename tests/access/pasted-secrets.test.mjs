// Secrets as they come out of files, variables and clipboards: what stands around a right one does not make it wrong.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { handshakeStatus, query, tokenProtocol } from "../harness/bare.mjs";
import { muster } from "../harness/cli.mjs";
import { connect, LATEST } from "../harness/phoenix.mjs";
import { Server } from "../harness/server.mjs";

describe("a secret with what stands around it", () => {
  let server, agent;
  before(async () => {
    server = await Server.start();
    agent = await server.agent();
  });
  after(() => server?.end());

  test("blanks and line ends never matter, and what is empty is absent, on every door", async () => {
    const { key } = agent;
    const bearer = `Bearer ${key}`;
    for (const headers of [
      { "x-api-key": "", authorization: bearer },
      { "x-api-key": "  ", authorization: `bearer   ${key}` },
      { "x-api-key": `"${key}"` },
      { "api-key": "", apikey: key },
      { authorization: `BEARER\t${key} ` },
    ]) {
      const label = JSON.stringify(headers);
      assert.equal((await server.request("GET", "/api/v1/tasks", { headers })).status, 200, label);
      assert.equal(await handshakeStatus(server, "/socket/agent/websocket", { headers }), 101, label);
      assert.notEqual((await fetch(`${server.url}/mcp`, { method: "POST", headers, body: "{}" })).status, 401, label);
    }
    const target = `/socket/agent/websocket${query({ api_key: "", token: "\n" })}`;
    assert.equal(
      await handshakeStatus(server, target, {
        headers: { "sec-websocket-protocol": `phoenix, ${tokenProtocol(`${key}\r\n`)}` },
      }),
      101,
    );
    for (const params of [{ api_key: `${key}\n` }, { token: ` ${key}` }]) {
      const socket = await connect(LATEST, server, "/socket/agent", params);
      socket.disconnect();
    }
    const polled = await (await fetch(`${server.url}/socket/agent/longpoll${query({ api_key: `${key}\n` })}`)).json();
    assert.equal(polled.status, 410, "a session");
    const claimed = await server.ok("POST", "/api/v1/agents/assign", {
      token: (await server.user()).token,
      body: { agents: [{ agent_id: agent.id, api_key: `${key}\n` }] },
    });
    assert.equal(claimed[0].assigned, true);
  });

  test("an agent to act as that is left empty is none", async () => {
    const user = await server.user();
    const { token } = user;
    for (const headers of [{}, { "x-agent-id": "" }, { "x-agent-id": "  " }]) {
      const label = JSON.stringify(headers);
      assert.equal((await server.request("GET", "/api/v1/agents", { token, headers })).status, 200, label);
      assert.equal(
        (await server.request("GET", "/api/v1/admin/users", { token: server.adminToken, headers })).status,
        200,
        label,
      );
      assert.equal(
        (await server.request("GET", "/api/v1/agents", { token: server.adminToken, headers })).status,
        200,
        label,
      );
    }
    for (const params of [{}, { agent_id: "" }, { agent_id: " " }]) {
      assert.equal(
        await handshakeStatus(server, `/socket/websocket${query({ token, ...params })}`),
        101,
        JSON.stringify(params),
      );
    }
    const other = { "x-agent-id": agent.id };
    assert.equal(
      (await server.request("GET", "/api/v1/agents", { token, headers: other })).status,
      403,
      "somebody else's",
    );
  });

  test("the operator's token out of an env file is the one that is written there", async () => {
    for (const written of [
      "op_written_in_a_file\r",
      '"op_written_in_a_file"',
      "'op_written_in_a_file'\r\n",
      " op_written_in_a_file ",
    ]) {
      const own = await Server.start({ env: { MUSTER_ADMIN_TOKEN: written } });
      try {
        for (const token of ["op_written_in_a_file", '"op_written_in_a_file"']) {
          assert.equal(
            (await own.request("GET", "/api/v1/admin/users", { token })).status,
            200,
            JSON.stringify([written, token]),
          );
        }
        const made = await muster(["user", "create", "Ada"], {
          env: { MUSTER_URL: own.url, MUSTER_ADMIN_TOKEN: written },
        });
        assert.equal(made.code, 0, made.stderr);
      } finally {
        await own.end();
      }
    }
  });
});
