// The end of a task, said by the names that REST, channels and MCP have for it: each takes them all.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { join, push } from "../harness/phoenix.mjs";
import { cast, Server } from "../harness/server.mjs";
import { Connections, ROOMY } from "../harness/streams.mjs";

describe("a task's outcome", () => {
  const connections = new Connections();
  let server;
  let parties;
  const ways = {};
  before(async () => {
    server = await Server.start({ set: ROOMY });
    parties = await cast(server);
    const { provider } = parties;
    const client = await connections.mcp(server, provider);
    const on = async (who, task, event, body) => {
      const socket = await connections.socket(server, "/socket", who.key);
      const channel = socket.channel(`task:${task.id}`, {});
      await join(channel);
      const answer = await push(channel, event, body);
      assert.equal(answer.status, "ok", JSON.stringify(answer));
    };
    ways.rest = {
      complete: (task, body) => server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body }),
      fail: (task, body) => server.ok("PUT", `/api/v1/tasks/${task.id}/fail`, { key: provider.key, body }),
      cancel: (task, body) => server.ok("POST", `/api/v1/tasks/${task.id}/cancel`, { key: parties.client.key, body }),
    };
    ways.channel = {
      complete: (task, body) => on(provider, task, "complete", body),
      fail: (task, body) => on(provider, task, "error", body),
      cancel: (task, body) => on(parties.client, task, "cancel", body),
    };
    const call = async (name, task, body) => {
      const result = await client.callTool({ name, arguments: { task_id: task.id, ...body } });
      assert.ok(!result.isError, JSON.stringify(result));
    };
    ways.mcp = {
      complete: (task, body) => call("complete_task", task, body),
      fail: (task, body) => call("fail_task", task, body),
    };
  });
  after(async () => {
    await connections.close();
    await server?.end();
  });

  const endedBy = async (end, body) => {
    const task = await server.task(parties.client, parties.provider);
    await end(task, body);
    return server.ok("GET", `/api/v1/tasks/${task.id}`, { key: parties.client.key });
  };

  test("a result is kept, whether it is called result or output", async () => {
    for (const [name, { complete }] of Object.entries(ways)) {
      for (const field of ["result", "output"]) {
        const task = await endedBy(complete, { [field]: { text: "the whole answer" } });
        assert.deepEqual([task.status, task.output], ["completed", { text: "the whole answer" }], `${name} ${field}`);
      }
    }
    const { hiring } = await server.ok("POST", `/api/v1/agents/${parties.provider.did}/hire`, {
      key: parties.client.key,
      body: { queue: true },
    });
    const done = await server.ok("POST", `/api/v1/hirings/${hiring.id}/result`, {
      key: parties.provider.key,
      body: { result: 7 },
    });
    assert.equal(done.task.output, 7);
  });

  test("a reason is kept, whatever it is called", async () => {
    for (const [name, { fail, cancel }] of Object.entries(ways)) {
      for (const field of ["error_reason", "reason", "message"]) {
        const task = await endedBy(fail, { [field]: "out of memory" });
        assert.deepEqual([task.status, task.error_reason], ["failed", "out of memory"], `${name} ${field}`);
      }
      const typed = await endedBy(fail, { error: { type: "timeout", message: "too long" } });
      assert.deepEqual(typed.error, { type: "timeout", message: "too long" }, name);
      for (const field of cancel ? ["reason", "message"] : []) {
        const task = await endedBy(cancel, { [field]: "found another" });
        assert.deepEqual([task.status, task.error_reason], ["cancelled", "found another"], `${name} ${field}`);
      }
    }
  });
});
