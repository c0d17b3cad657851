// Hosted agents whose clients, owner and host are at three nodes, of which some are killed or restarted.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { ownerOfAgent } from "../chaos/load/owner.mjs";
import { range, rawClient, streamed } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { messages } from "../harness/hosting.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { NAMES, onThreeNodes, served } from "./lib/three-nodes.mjs";

/** The short run has a quarter of the default limits of a message and of a link between nodes. */
const { set, largestBytes, mediumBytes, senderCount } = sized(
  {
    set: ["limits.hosted_message_bytes_max=4MiB", "limits.cluster_outbox_bytes_max=16MiB"],
    largestBytes: 4e6,
    mediumBytes: 250_000,
    senderCount: 12,
  },
  { set: [], largestBytes: 16e6, mediumBytes: 500_000, senderCount: 24 },
);

describe("hosted agents on a cluster", () => {
  const world = onThreeNodes({ set });
  const { host, room, connect } = world;
  let agent, edge, owner, third;
  before(() => ({ agent, edge, owner, third } = world));

  test("the host's node is killed, then the owner, and clients of a living node stay", async () => {
    await host(third);
    const name = room();
    const [calls, idle, lost] = [await connect(edge, name), await connect(edge, name), await connect(third, name)];
    const other = await host(edge);
    assert.deepEqual([await calls.call("add"), await calls.call("keep", [9_000_000])], [1, 9_000_000]);
    await third.kill();
    lost.close();
    assert.equal((await served(calls)).pid, other.process.pid);
    await until("the code hears of the client that went with its node", () =>
      other.logs.includes(`closed ${lost.id} 1006`),
    );
    await world.cluster.restart(third.name);
    await world.cluster.seen();
    const stream = streamed(calls, [100_000, 20]);
    await calls.call("addLater", [4]);
    await owner.kill();
    const about = await served(calls);
    assert.match(await stream.end, /restarted/);
    assert.deepEqual([about.seat, about.connections, await calls.call("keep", [1])], [calls.id, 2, 9_000_001]);
    await becomes(() => idle.state, { count: 2 });
    assert.deepEqual([calls.closes, idle.closes], [[], []]);
  });

  test("an owner loses the database during a write, and clients of a healthy node go on with the stored state", async () => {
    const url = new URL(world.cluster.postgres.url);
    const proxy = await Proxy.before({ port: Number(url.port) });
    url.port = new URL(proxy.url).port;
    owner.extraSettings = [`store.url=${url}`];
    await world.cluster.restart(owner.name);
    owner.extraSettings = [];
    world.open.push(() => owner.kill().then(() => proxy.end()));
    await world.cluster.seen();
    await host(third);
    const client = await connect(edge, room());
    assert.equal(await client.call("add"), 1);

    proxy.passes = () => false;
    await assert.rejects(client.call("add", [], { timeout: 60_000 }), /restarted/);
    await served(client);
    assert.deepEqual([await client.call("add"), client.closes], [2, []]);
  });

  test("an owner is restarted in order, and clients of other nodes miss nothing", async () => {
    await host(third);
    const name = room();
    const [speaks, hears] = [await connect(edge, name), await connect(third, name)];
    const { start } = await speaks.call("about");
    let sent = 0;
    const timer = setInterval(() => speaks.send(`all ${sent++}`), 10);
    world.open.unshift(() => clearInterval(timer));
    const stream = streamed(hears, [100, 20]);
    await until("it streams", () => stream.chunks.length > 0);
    await owner.stop();
    const between = (await speaks.call("about")).start;
    await world.cluster.restart(owner.name);
    await until("it has moved back", async () => (await speaks.call("about")).start !== between);
    clearInterval(timer);
    assert.notEqual(between, start);
    for (const one of [speaks, hears])
      await becomes(() => [messages(one), one.closes], [range(sent).map((n) => `all ${n}`), []]);
    assert.deepEqual([await stream.end, stream.chunks], [100, range(100)]);
  });

  test("more than a link between nodes holds goes over it at once, and nobody is closed", async () => {
    const hosting = await host(third);
    // Together the senders exceed the link's limit. Each stays below `limits.hosted_queue_bytes_max`, because the
    // node would otherwise stop reading its socket before "last" arrives.
    const senders = await Promise.all(range(senderCount).map(() => rawClient(`${edge.ws}/agents/room/${room()}`)));
    world.open.unshift(() => senders.forEach((one) => one.terminate()));
    await until("all are greeted", () => senders.every(({ isGreeted }) => isGreeted));
    for (const one of senders) {
      for (const n of range(6)) one.send(`gated ${n} ${"x".repeat(mediumBytes)}`);
      one.send("last");
    }
    await until("the host has all", () => senders.every(({ heard, code }) => heard.length > 0 || code), 120_000);
    hosting.signal("SIGUSR2");
    await becomes(
      () => senders.map(({ heard, code }) => code ?? heard.length),
      senders.map(() => 7),
    );
  });

  test("messages of the largest size from several clients at once do not overflow a link", async () => {
    const [hosting, name] = [await host(owner), room()];
    const senders = await Promise.all(range(6).map(() => rawClient(`${edge.ws}/agents/room/${name}`)));
    world.open.unshift(() => senders.forEach((one) => one.terminate()));
    await until("all are greeted", () => senders.every(({ isGreeted }) => isGreeted));
    for (const one of senders) for (const text of [`gated large ${"x".repeat(largestBytes)}`, "last"]) one.send(text);
    await until("the host has all", () => senders.every(({ heard, code }) => heard.length > 0 || code), 120_000);
    hosting.signal("SIGUSR2");
    await becomes(
      () => senders.map(({ heard, code }) => code ?? heard),
      senders.map(() => ["last", "large"]),
    );
  });

  test("a character that is cut between two chunks arrives whole, in a call and in a task", async () => {
    const hosting = await host(third);
    let text = "";
    await (await connect(edge, room())).call("halves", [], { stream: { onChunk: (chunk) => (text += chunk) } });
    assert.equal(text, "😀");
    const hirer = await edge.agent();
    const reader = await world.sse(edge, hirer, await edge.task(hirer, agent, { ms: 0 }));
    await until("the task is done", () => reader.named("stream.done").length > 0);
    assert.equal(
      reader
        .named("stream.chunk")
        .map(({ data }) => data.content)
        .join(""),
      "a😀",
    );
    await hosting.stop();
  });

  test("hosts at two nodes do each task once, and again what its node was killed with", async () => {
    const standsIn = world.cluster.node(ownerOfAgent("worker", "default", NAMES));
    const [one, two] = world.others(standsIn);
    const hosts = [await host(one), await host(two)];
    const hirer = await one.agent();
    const read = ({ id }) => two.ok("GET", `/api/v1/tasks/${id}`, { key: hirer.key });
    const begun = ({ id }) =>
      hosts.flatMap(({ logs }) => logs.split("\n")).filter((line) => line === `task ${id}`).length;
    const tasks = await Promise.all(range(sized(12, 60)).map((n) => world.nodes[n % 3].task(hirer, agent, { ms: 50 })));
    for (const task of tasks) await becomes(async () => [(await read(task)).status, begun(task)], ["completed", 1]);
    const long = await one.task(hirer, agent, { ms: 600_000 });
    await becomes(async () => (await read(long)).status, "in_progress");
    await standsIn.kill();
    await becomes(async () => [(await read(long)).output, begun(long)], [{ again: true }, 2]);
  });
});
