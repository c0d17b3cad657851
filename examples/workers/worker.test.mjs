// Run with `node --test`. worker.mjs uses no `Worker`, so the test starts it as a program on the kit's node.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import { test } from "node:test";
import { TestServer } from "muster-agents/testing";

test("it shouts", async (t) => {
  const muster = await TestServer.start();
  t.after(() => muster.close());
  const registered = await fetch(`${muster.url}/api/v1/agents/me`, {
    method: "PUT",
    headers: { "X-API-Key": muster.env.MUSTER_KEY, "Content-Type": "application/json" },
    body: JSON.stringify({ add_capabilities: ["shout"] }),
  });
  const { data: agent } = await registered.json();
  const worker = fork(new URL("worker.mjs", import.meta.url), { env: { ...muster.env, MUSTER_AGENT_ID: agent.id } });
  t.after(() => worker.kill());

  const { text, result } = await muster.run("shout", "hello there");
  assert.equal(text, "HELLO THERE ");
  assert.deepEqual(result, { words: 2 });
});
