// Audiences, and the end of what was made with a credential, on two nodes.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import net from "node:net";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { sleep, until } from "../harness/server.mjs";
import { staffToken } from "./lib/staff.mjs";
import { watcher } from "./lib/watcher.mjs";

const world = onCluster({
  count: 2,
  balancer: false,
  set: ['webhooks.allow_private=["127.0.0.0/8"]', "webhooks.poll_ms=20"],
});

describe("audiences on a cluster", () => {
  test("a hidden agent at one node is seen by its own at another, and by nobody else", {
    timeout: 120_000,
  }, async () => {
    const [owner, stranger] = [await world.one.user("Owner"), await world.one.agent({ name: "Stranger" })];
    const hidden = await world.one.agent({ owner, more: { visible_to: "owner" } });
    const sibling = await world.one.agent({ owner });
    const [own, other] = [
      await watcher(world.connections, world.two, sibling),
      await watcher(world.connections, world.two, stranger),
    ];
    await world.appear(world.one, hidden);
    await until("its own see it", () => own.sees(hidden));
    const found = async (who) =>
      (await world.two.ok("GET", "/api/v1/agents/discover?online_only=true&limit=100", { key: who.key })).some(
        ({ id }) => id === hidden.id,
      );
    assert.deepEqual([await found(sibling), await found(stranger), other.told(hidden)], [true, false, false]);
  });
});

describe("a staff token on a cluster", () => {
  test("works on every node, and its revocation on one node closes its stream on another", async () => {
    const { task } = await world.cast(world.one);
    const staff = await staffToken(world.one, "ada@example.com", "operator");
    const reader = await world.sse(world.two, staff, task);
    assert.equal(reader.ended, false);

    const path = `/api/v1/admin/staff-tokens/${staff.credential.id}`;
    await world.one.ok("DELETE", path, { token: world.one.adminToken });
    assert.equal((await world.two.request("GET", "/api/v1/admin/overview", { token: staff.token })).status, 401);
    await until("the stream ends", () => reader.ended);
  });
});

/** A receiver in a process of its own, which can be stopped: then nobody takes connections, and whoever wants one waits. */
class Stopped {
  static async start() {
    const receiver = new Stopped();
    receiver.process = spawn(process.execPath, ["-e", SERVE], { stdio: ["ignore", "pipe", "inherit"] });
    receiver.said = "";
    receiver.process.stdout.on("data", (data) => (receiver.said += data));
    receiver.port = await until("it listens", () => /^port (\d+)\n/.exec(receiver.said)?.[1]);
    receiver.process.kill("SIGSTOP");
    // The kernel takes some for it all the same.
    receiver.waiting = [];
    for (let taken = true; taken;) {
      const socket = net.connect(Number(receiver.port), "127.0.0.1");
      receiver.waiting.push(socket);
      taken = await Promise.race([
        new Promise((resolve) => socket.once("connect", () => resolve(true))),
        sleep(500).then(() => false),
      ]);
      assert.ok(receiver.waiting.length < 20);
    }
    return receiver;
  }

  resume() {
    for (const socket of this.waiting) socket.destroy();
    this.process.kill("SIGCONT");
  }

  end = () => this.process.kill("SIGKILL");
}

const SERVE = `
  const server = require("node:http").createServer((request, response) => {
    request.resume().on("end", () => response.end());
    console.log("told of " + request.headers["x-webhook-event"]);
  });
  server.listen({ port: 0, host: "127.0.0.1", backlog: 1 }, () => console.log("port " + server.address().port));
`;

describe("what was made with a credential, on several nodes", () => {
  test("a delivery that is still connecting is not sent once its webhook has ended, at any node", {
    timeout: 120_000,
  }, async () => {
    const agent = await world.one.agent();
    const { api_key, credential } = await world.one.ok("POST", `/api/v1/agents/${agent.id}/credentials`, {
      key: agent.key,
      body: {},
    });
    const receivers = {};
    for (const [name, key] of [
      ["goes on", agent.key],
      ["ends", api_key],
    ]) {
      const receiver = (receivers[name] = await Stopped.start());
      world.open.push(receiver.end);
      await world.two.ok("POST", "/api/v1/webhooks", {
        key,
        body: { url: `http://127.0.0.1:${receiver.port}/`, events: ["task.created"] },
      });
    }
    await world.one.task(agent, await world.two.agent());
    // Both senders have taken it on by now, and wait to be let in.
    await sleep(1_000);
    await world.two.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${credential.id}`, { key: agent.key });
    for (const receiver of Object.values(receivers)) receiver.resume();
    await until("the other one arrives", () => receivers["goes on"].said.includes("told of task.created"));
    await sleep(4_000);
    assert.ok(!receivers.ends.said.includes("told of"), "nothing after the end");
  });

  test("sockets of the keys that a revoked key has issued close at every node", { timeout: 120_000 }, async () => {
    const agent = await world.one.agent();
    const issue = (key) => world.one.ok("POST", `/api/v1/agents/${agent.id}/credentials`, { key, body: {} });
    const first = await issue(agent.key);
    const second = await issue(first.api_key);
    const closed = [];
    for (const node of world.nodes) {
      const socket = await world.connections.socket(node, "/socket/agent", second.api_key);
      closed.push(new Promise((resolve) => socket.onClose(resolve)));
    }
    await world.one.ok("DELETE", `/api/v1/agents/${agent.id}/credentials/${first.credential.id}`, { key: agent.key });
    await Promise.all(closed);
    for (const node of world.nodes)
      assert.equal((await node.request("GET", "/api/v1/tasks", { key: second.api_key })).status, 401);
  });
});
