// Whether a provider must have listed a task's capability, with and without the operator's setting.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Worker } from "../../sdk/typescript/dist/index.js";
import { onMcpNode } from "../harness/mcp.mjs";
import { until } from "../harness/server.mjs";

const ask = (server, client, provider, capability) =>
  server.request("POST", "/api/v1/tasks", { key: client.key, body: { provider_agent_id: provider.id, capability } });

onMcpNode("capabilities as they are named", [], (world) => {
  test("a task may name any text as its capability", async () => {
    const [client, provider] = [await world.server.agent(), await world.server.agent({ capabilities: ["code"] })];
    assert.equal((await ask(world.server, client, provider, "a haiku about logs")).status, 201);
  });

  test("an agent that declares handlers gets no task for a capability that it does not offer", async () => {
    const { server } = world;
    const [client, provider] = [await server.agent(), await server.agent({ capabilities: ["code"] })];
    const worker = new Worker({ url: server.url, key: provider.key });
    worker.task("review", () => "done");
    const serving = worker.serve();
    const declared = async () => (await server.ok("GET", "/api/v1/agents/me", { key: provider.key })).handlers;
    await until("the handler is declared", declared);
    worker.stop();
    await serving;

    const refused = await ask(server, client, provider, "reveiw");
    assert.deepEqual([refused.status, refused.error.code], [422, "CAPABILITY_MISMATCH"]);
    for (const offered of ["Review", "code"]) assert.equal((await ask(server, client, provider, offered)).status, 201);
  });
});

onMcpNode("verified capabilities", ["tasks.verify_capabilities=true"], (world) => {
  test("a task for a provider that has not listed its capability is refused", async () => {
    const { server } = world;
    const [client, provider, other] = [
      await server.agent(),
      await server.agent({ capabilities: ["code", "review"] }),
      await server.agent({ capabilities: ["code"] }),
    ];
    const refused = await ask(server, client, provider, "sing");
    assert.deepEqual(
      [refused.status, refused.error.code, refused.error.details.missing],
      [422, "CAPABILITY_MISMATCH", ["sing"]],
    );
    const made = await ask(server, client, provider, "Review");
    assert.equal(made.status, 201, "letter case does not matter");
    const given = await server.request("POST", `/api/v1/tasks/${made.data.id}/reassign`, {
      key: client.key,
      body: { provider_agent_id: other.id },
    });
    assert.deepEqual([given.status, given.error?.code], [422, "CAPABILITY_MISMATCH"], given.text);
    const hire = (capability) =>
      server.request("POST", `/api/v1/agents/${encodeURIComponent(provider.did)}/hire`, {
        key: client.key,
        body: { capability, queue: true },
      });
    assert.deepEqual([(await hire("sing")).status, (await hire(undefined)).status], [422, 201]);
  });
});
