// A warning reports something that may surprise the developer, although nothing is repeated or lost.

import assert from "node:assert/strict";
import { Client } from "muster-agents/client";
import { BEGAN, begin, openGate, step } from "./long-running.mjs";
import { warningsOf } from "./project.mjs";

export const WARNING_CASES = {
  async "a state that a child keeps fails the child, and one outside any conversation is logged"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    const keep = ["keep", 1];
    const task = await project.submit([keep, ["call", "script", [keep]]]);
    await assert.rejects(task.result(), /keep\(\) has no effect/);
    await worker.says(/not a turn of a conversation. This is logged only once/);
  },

  async "a steering message that the handler never reads is reported"(projects) {
    const project = await projects.withWorker();
    const task = await begin(project, [BEGAN, ["gate", "unread"], step("round trip")]);
    await task.send("Do not send it.");
    await openGate(project, "unread");
    await task.result();
    assert.deepEqual(await warningsOf(task), ["message_unread"]);
  },

  async "a handler gets the end user of another owner's task only from a listed client"(projects) {
    const project = await projects.fresh();
    const { server, env, owner } = project;
    const seller = await project.get("/agents/me", env.MUSTER_KEY);
    const openTo = (takes_work_from) =>
      server.ok("PUT", `/api/v1/agents/${seller.id}`, {
        token: owner.token,
        body: { takes_work_from, visible_to: "everybody" },
      });
    await project.worker();
    await openTo("everybody");
    const stranger = await server.agent({ owner: await server.user() });
    const strangersClient = new Client({ url: server.url, key: stranger.key });
    async function usersFor(client) {
      const target = { id: seller.id, capability: "script" };
      const task = await client.submit(target, "hello", { options: [["users"]], user: "alice" });
      return task.result();
    }

    assert.deepEqual(await usersFor(strangersClient), [null, "alice", stranger.id]);
    assert.equal((await usersFor(project.client))[0], "alice");
    await openTo([stranger.id]);
    assert.deepEqual(await usersFor(strangersClient), ["alice", "alice", stranger.id]);
  },
};

/** These wait for several seconds. */
export const WAITING_CLIENT_CASES = {
  async "a client that misspells a capability is told why its task waits"(projects) {
    const project = await projects.withWorker();
    const instructions = [["submit", "scrpit", "hello", {}], ["result"]];
    const caller = project.startCaller(instructions);
    await caller.says(/\[no_worker\]/);
    await caller.kill();
  },
};
