// The channels at /v1 on three nodes behind a balancer: what holds on one holds on all of them, and when one is killed.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { MeteredPeer } from "@metered-ca/realtime";
import { Client, Worker as TaskWorker } from "muster-agents";
import { onCluster } from "../harness/cluster.mjs";
import { App, Peer, ids } from "../harness/realtime.mjs";
import { Worker } from "./lib/realtime-python.mjs";
import { NoMedia } from "./lib/realtime-sdk.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const world = onCluster();

describe("/v1 on a cluster", () => {
  const open = [];
  let app;
  before(async () => {
    app = await App.make(world.one);
  });
  after(async () => {
    for (const peer of open) await peer.close();
  });
  const peer = async (node, name, claims) => {
    const connected = await app.peer(name, claims, { at: node });
    open.push(connected);
    return connected;
  };

  test("agents that are added to an app at all nodes at once are all bound", async () => {
    const { id, owner } = await App.make(world.one);
    const nodes = [...world.nodes, ...world.nodes];
    const agents = await Promise.all(nodes.map((node) => node.agent({ owner })));
    const agentIds = agents.map((agent) => agent.id);

    const add = (node, index) =>
      node.ok("PATCH", `/api/v1/apps/${id}`, { token: owner.token, body: { add_agents: [agentIds[index]] } });
    await Promise.all(nodes.map(add));

    const updatedApp = await world.one.ok("GET", `/api/v1/apps/${id}`, { token: owner.token });
    assert.deepEqual(updatedApp.agents.sort(), agentIds.sort());
  });

  test("a message that is sent to all nodes with one key arrives once, without history and directly", async () => {
    const post = (node, path, data, idempotencyKey = data) =>
      app.call("POST", path, { data, idempotencyKey }, { at: node });
    assert.equal((await post(world.one, "/peers/once/send", "a")).body.error, "peer_not_found");
    const page = await peer(world.one, "once");
    await page.ask({ type: "subscribe", channel: "once" });

    for (const [path, type] of [
      ["/channels/once/publish", "message"],
      ["/peers/once/send", "direct"],
    ]) {
      for (const data of ["a", "b", "c"]) {
        const responses = await Promise.all([...world.nodes, ...world.nodes].map((node) => post(node, path, data)));
        assert.deepEqual(new Set(responses.map(({ status }) => status)), new Set([200]));
        const frame = await page.next(type);
        assert.deepEqual([frame.data, frame.seq], [data, undefined]);
      }
      assert.equal((await post(world.one, path, "other", "a")).body.error, "idempotency_mismatch");
    }
  });

  test("a subscriber's first frame lists all peers, and they learn of it before its ack", async () => {
    const there = [];
    for (const [n, node] of [...world.nodes, ...world.nodes].entries()) {
      const name = `peer-${n}`;
      const next = await peer(node, name, { peerMetadata: { n } });
      const answer = await next.ask({ type: "subscribe", channel: "room" });
      assert.equal(answer.type, "ack");
      // Each of the others has been told by now, on whichever node, so only frames on their way are waited for.
      const known = await Promise.all(
        there.map(async (other) => (await other.drained().then(() => other.next("presence", 0))).joined),
      );
      assert.deepEqual(
        known,
        there.map(() => [{ peerId: name, metadata: { n } }]),
      );
      assert.deepEqual(ids((await next.next("presence")).joined), there.map((other) => other.welcome.peerId).sort());
      there.push(next);
    }
    const [first, , , last] = there;
    await first.ask({ type: "publish", channel: "room", data: "to all" });
    for (const other of there.slice(1)) assert.equal((await other.next("message")).data, "to all");
    assert.deepEqual((await app.call("POST", "/channels/room/publish", { data: 1 }, { at: world.two })).body, {
      channel: "room",
      delivered: 6,
    });
    assert.deepEqual(
      ids((await app.call("GET", "/channels/room/peers", undefined, { at: world.three })).body.peers),
      ids(there.map(({ welcome }) => welcome)),
    );
    await last.close();
    assert.deepEqual((await there[5].next(({ left }) => left?.length > 0)).left, [
      { peerId: "peer-3", metadata: { n: 3 } },
    ]);
  });

  test("a message published on seeing a newcomer reaches it", async () => {
    const [greeter, newcomer] = [await peer(world.one, "greeter"), await peer(world.one, "newcomer")];
    await greeter.join("lobby");
    // The newcomer's ack waits for every node, so a paused one widens the time between presence and ack.
    world.three.pause();
    try {
      newcomer.write({ type: "subscribe", channel: "lobby", requestId: "joining" });
      await greeter.next("presence");
      greeter.write({ type: "publish", channel: "lobby", data: "welcome" });
      await sleep(100);
    } finally {
      world.three.resume();
    }
    await newcomer.next("ack");
    await newcomer.next("presence");
    assert.equal((await newcomer.next("message")).data, "welcome");
  });

  test("a cancelled subscription sends no member list ahead of the next one's answer", async () => {
    const fickle = new Peer(`${world.one.ws}/v1?token=${app.token("fickle")}`, { autoPong: false });
    open.push(fickle);
    await fickle.next("welcome");
    // Opening a channel and answering both wait for every node, so a paused one holds the subscriptions up.
    world.three.pause();
    try {
      fickle.write({ type: "subscribe", channel: "again", requestId: "first" });
      await fickle.ask({ type: "unsubscribe", channel: "again" });
    } finally {
      world.three.resume();
    }
    await fickle.next(({ requestId }) => requestId === "first");
    world.three.pause();
    try {
      fickle.write({ type: "subscribe", channel: "again", requestId: "second" });
      // Longer than the node waits for the pong that the first would have asked for.
      await sleep(700);
    } finally {
      world.three.resume();
    }
    assert.equal((await fickle.next(() => true)).requestId, "second");
    await fickle.next("presence");
  });

  for (const kind of ["new", "repeated"]) {
    test(`a ${kind} subscription that is cancelled after its answer sends no member list ahead of the next one's`, async () => {
      const fickle = new Peer(`${world.one.ws}/v1?token=${app.token(`fickle-${kind}`)}`, { autoPong: false });
      open.push(fickle);
      await fickle.next("welcome");
      await fickle.ask({ type: "subscribe", channel: `later-${kind}` });
      if (kind === "repeated") await fickle.ask({ type: "subscribe", channel: `later-${kind}` });
      await fickle.ask({ type: "unsubscribe", channel: `later-${kind}` });
      // On a slow machine, the first member list may have arrived before the cancellation.
      fickle.frames.length = 0;
      world.three.pause();
      try {
        fickle.write({ type: "subscribe", channel: `later-${kind}`, requestId: "second" });
        await sleep(700);
      } finally {
        world.three.resume();
      }
      assert.equal((await fickle.next(() => true)).requestId, "second");
    });
  }

  test("a peer is found on any node, and disconnected from all", async () => {
    const [here, there, asks] = [
      await peer(world.one, "device"),
      await peer(world.two, "device"),
      await peer(world.three, "asks"),
    ];
    for (let n = 0; n < 20; n += 1) asks.write({ type: "send", to: "device", data: n });
    for (const device of [here, there]) {
      for (let n = 0; n < 20; n += 1) assert.equal((await device.next("direct")).data, n);
    }
    assert.equal((await asks.ask({ type: "send", to: "nobody", data: 1 })).code, "peer_not_found");
    const usage = (await app.call("GET", "/usage", undefined, { at: world.two })).body;
    assert.ok(usage.concurrentNow >= 3 && usage.messagesUsed >= 20, JSON.stringify(usage));
    assert.equal((await app.call("DELETE", "/peers/device", undefined, { at: world.three })).body.closed, 2);
    for (const device of [here, there]) assert.equal((await device.closed).code, 4020);
    const key = await app.makeKey({ type: "secret" });
    const soon = new Peer(`${world.three.ws}/v1?token=${app.token("x", {}, key)}`);
    await soon.next("welcome");
    await app.revoke(key);
    assert.equal((await soon.closed).code, 4001);
  });

  test("an app's connections are counted on all nodes", async () => {
    const small = await App.make(world.one, { limits: { connections_max: 2 } });
    const held = [await small.peer("1", {}, { at: world.one }), await small.peer("2", {}, { at: world.two })];
    open.push(...held);
    const third = async () => {
      const one = new Peer(`${world.three.ws}/v1?token=${small.token("3")}`);
      const came = await Promise.race([one.closed.then(({ code }) => code), one.next("welcome").then(() => "in")]);
      if (came === "in") await one.close();
      return came;
    };
    await until("the third node knows", async () => (await third()) === 4010);
    await held[0].close();
    await until("there is a place again", async () => (await third()) === "in");
  });

  test("long channel names do not disturb presence", async () => {
    const channel = "部".repeat(256);
    const [one, two] = [await peer(world.one, "long-1"), await peer(world.two, "long-2")];
    await one.join(channel);
    assert.deepEqual(ids((await two.join(channel)).joined), ["long-1"]);
    assert.deepEqual(ids((await one.next("presence")).joined), ["long-2"]);
  });

  test("a pattern hears what is published on other nodes", async () => {
    const [hears, speaks] = [await peer(world.one, "hears"), await peer(world.two, "speaks")];
    assert.equal((await hears.ask({ type: "subscribe", channel: "fleet/*" })).type, "ack");
    assert.equal((await speaks.ask({ type: "publish", channel: "fleet/7", data: 7 })).type, "ack");
    assert.deepEqual(await hears.next("message"), { type: "message", channel: "fleet/7", from: "speaks", data: 7 });
  });

  test("a person is asked on every node, and one answer counts", async () => {
    const [phone, desk, agent] = [
      await peer(world.two, "ada"),
      await peer(world.three, "ada"),
      await peer(world.three, "agent"),
    ];
    const asked = (
      await app.call(
        "POST",
        "/interventions",
        { to: "ada", from: "agent", question: "Go on?", deadline_ms: 60_000 },
        { at: world.one },
      )
    ).body;
    for (const device of [phone, desk]) assert.equal((await device.next("intervention")).id, asked.id);
    const waiting = app.call("GET", `/interventions/${asked.id}?wait_ms=20000`, undefined, { at: world.one });
    const answers = await Promise.all(
      [phone, desk].map((device, n) => device.ask({ type: "intervention_reply", id: asked.id, answer: n })),
    );
    assert.deepEqual(answers.map(({ code }) => code).sort(), ["already_answered", undefined]);
    const { answer } = (await waiting).body;
    for (const one of [phone, desk, agent]) assert.equal((await one.next("intervention_reply")).answer, answer);
    assert.equal(answers[answer].type, "ack");
    // Whoever comes to a node that has not heard of the app for a while is asked, too.
    const later = (
      await app.call("POST", "/interventions", { to: "bob", question: "?", deadline_ms: 60_000 }, { at: world.two })
    ).body;
    assert.equal((await (await peer(world.one, "bob")).next("intervention")).id, later.id);
  });

  test("an agent is a peer on every node, and a task's stream a channel", async () => {
    const [client, provider] = [
      await world.one.agent({ owner: app.owner }),
      await world.one.agent({ owner: app.owner }),
    ];
    await app.owned("PATCH", "", { agents: [client.id, provider.id] });
    const agent = async (node, { key }) => {
      const connected = new Peer(`${node.ws}/v1?token=${key}`);
      open.push(connected);
      connected.welcome = await connected.next("welcome");
      return connected;
    };
    const works = await agent(world.two, provider);
    const reads = await agent(world.three, client);
    const isThere = ({ joined }) => joined?.some(({ peerId }) => peerId === `agent-${provider.id}`);
    await reads.ask({ type: "subscribe", channel: "agents" });
    await reads.next(isThere);
    const task = await world.taskOf(world.one, client, provider);
    const channel = `tasks/${task.id}/stream`;
    assert.equal((await reads.ask({ type: "subscribe", channel })).type, "ack");
    for (let n = 1; n <= 3; n += 1)
      assert.equal((await works.ask({ type: "publish", channel, data: String(n) })).seq, n);
    for (let n = 1; n <= 3; n += 1) assert.equal((await reads.next("message")).data.payload.content, String(n));
    await app.owned("PATCH", "", { agents: [] });
    for (const one of [works, reads]) assert.equal((await one.closed).code, 4001);
  });

  /** Gives a function that names the node to which the balancer has sent most sockets since: one that was just restarted gets none. */
  const watchSockets = async () => {
    const sockets = async (node) =>
      Number(
        (await node.request("GET", "/metrics", { token: node.adminToken })).text.match(/^muster_sockets (\d+)$/m)[1],
      );
    const before = await Promise.all(world.nodes.map(sockets));
    return async () => {
      const gains = (await Promise.all(world.nodes.map(sockets))).map((now, at) => now - before[at]);
      return world.nodes[gains.indexOf(Math.max(...gains))];
    };
  };

  test("a peer's replies reach a handler on another node, once and in order", async (t) => {
    const [first, second, third] = world.nodes;
    const shop = await App.make(first);
    const agent = await first.agent({ owner: shop.owner });
    await shop.owned("PATCH", "", { agents: [agent.id] });
    const worker = new TaskWorker({ url: first.url, key: agent.key });
    worker.on("direct", { slots: 1, peers: true }, (task) => task.sendToPeer(task.peer, task.input.data));
    const serving = worker.serve();
    t.after(() => (worker.stop(), serving));
    await until("the handler is declared", async () => {
      return (await first.ok("GET", "/api/v1/agents/me", { key: agent.key })).handlers?.["on:direct"];
    });

    // A subscription of the same agent must neither take the replies nor double them.
    const subscription = await new Client({ url: second.url, key: agent.key }).subscribe("room", { direct: true });
    t.after(() => subscription.close());
    const page = await shop.peer("ada", {}, { at: third });
    open.push(page);
    for (const data of [1, 1, 2, 3]) {
      page.write({ type: "send", to: `agent-${agent.id}`, data, idempotencyKey: `k${data}` });
    }

    for (const data of [1, 2, 3]) assert.equal((await page.next("direct")).data, data);
    assert.equal((await subscription.next()).value.from, "ada");
  });

  test("a worker in Python goes on at another node when its own is killed", async () => {
    const busiest = await watchSockets();
    const worker = new Worker(world.front.ws, app.token("worker"));
    try {
      await worker.told("ready");
      const own = await busiest();
      const known = worker.events.length;
      await own.kill();
      assert.equal((await worker.told("connected", known)).again, true);
      await worker.told("presence", known);
      const planner = await peer(
        world.nodes.find((node) => node !== own),
        "planner",
        { peerMetadata: { role: "planner" } },
      );
      assert.equal((await planner.ask({ type: "send", to: "worker", data: 7 })).type, "ack");
      assert.deepEqual((await planner.next("direct")).data, { answer: 7 });
      await planner.ask({ type: "publish", channel: "jobs/é", data: "end" });
      assert.equal(await worker.ended, 0, worker.problem);
    } finally {
      worker.kill();
    }
  });

  test("the official client stays in its room when a node is killed", async () => {
    const busiest = await watchSockets();
    const peers = [];
    for (let n = 0; n < 6; n += 1) {
      const one = new MeteredPeer({
        url: world.front.ws,
        tokenProvider: async () => app.token(`m-${n}`),
        rtcPeerConnectionFactory: () => new NoMedia(),
      });
      one.heard = [];
      one.on("data", ({ data }) => one.heard.push(data));
      await one.join("killed");
      peers.push(one);
    }
    const isWhole = () => peers.every((one) => one.state === "joined" && one.peers.size === peers.length - 1);
    await until("all know each other", isWhole);
    // By whom a connection is served is known by its end alone, which clients see a moment after the node's.
    const lost = new Set();
    for (const one of peers) one.on("state-change", ({ to }) => to === "reconnecting" && lost.add(one));
    await (await busiest()).kill();
    await until("somebody has lost their node", () => lost.size > 0);
    await until("all know each other again", isWhole);
    const heardAll = ({ heard }, own) => peers.every((_, n) => n === own || heard.includes(n));
    await until("all hear each other again", async () => {
      for (const [n, one] of peers.entries()) if (one.state === "joined") await one.send(n).catch(() => undefined);
      await sleep(200);
      return peers.every(heardAll);
    });
    assert.ok(isWhole(), "nobody has lost the room again");
    for (const one of peers) await one.close();
  });
});

describe("channels that keep their messages, on a cluster", () => {
  const open = [];
  let app;
  before(async () => {
    app = await App.make(world.one);
    await app.namespace("kept/", { history_messages: 10_000, groups: true });
  });
  after(async () => {
    for (const peer of open) await peer.close();
  });
  const peer = async (node, name) => {
    const connected = await app.peer(name, {}, { at: node });
    open.push(connected);
    return connected;
  };
  const messages = (of) => of.frames.filter(({ type }) => type === "message");

  test("whichever node takes a message, everybody has all of them in one order", async () => {
    const readers = [];
    for (const node of world.nodes) {
      const reader = await peer(node, "reader");
      await reader.join("kept/1");
      readers.push(reader);
    }
    const writers = await Promise.all(world.nodes.map((node, n) => peer(node, `writer-${n}`)));
    const count = sized(30, 100);
    for (let n = 0; n < count; n += 1) {
      for (const writer of writers) writer.write({ type: "publish", channel: "kept/1", data: n });
    }
    for (const reader of readers) {
      await until("it has all", () => messages(reader).length >= count * writers.length);
      assert.deepEqual(
        messages(reader).map(({ seq }) => seq),
        Array.from({ length: count * writers.length }, (_, n) => n + 1),
      );
      // And what one connection says in the order in which it was said.
      for (const { welcome } of writers) {
        const said = messages(reader).filter(({ from }) => from === welcome.peerId);
        assert.deepEqual(
          said.map(({ data }) => data),
          Array.from({ length: count }, (_, n) => n),
        );
      }
    }
  });

  test("a message goes to one member of a group, wherever it is", async () => {
    const members = await Promise.all(world.nodes.map((node, n) => peer(node, `member-${n}`)));
    for (const member of members)
      assert.equal((await member.ask({ type: "subscribe", channel: "kept/jobs", group: "g" })).type, "ack");
    const from = await peer(world.one, "from");
    const count = 30;
    for (let n = 0; n < count; n += 1)
      assert.equal((await from.ask({ type: "publish", channel: "kept/jobs", data: n })).type, "ack");
    const all = () => members.flatMap((member) => messages(member).map(({ data }) => data));
    await until("all have come", () => all().length >= count);
    assert.deepEqual(
      all().sort((a, b) => a - b),
      Array.from({ length: count }, (_, n) => n),
    );
    assert.deepEqual(
      members.map((member) => messages(member).length),
      [10, 10, 10],
    );
  });

  test("subscribers without history learn of a node that is cut off and returns, but not of one that leaves", async () => {
    const agent = await world.one.agent({ owner: app.owner });
    await app.owned("PATCH", "", { agents: [agent.id] });
    const subscription = await new Client({ url: world.one.url, key: agent.key }).subscribe("live/a", { gaps: true });
    world.open.push(() => subscription.close());
    const reader = await peer(world.one, "gap-reader");
    for (const channel of ["kept/gaps", "live/a"]) await reader.join(channel);
    await reader.ask({ type: "subscribe", channel: "kept/*" });

    await world.three.stop();
    await sleep(2_000);
    assert.ok(!reader.frames.some(({ type }) => type === "gap"));

    world.two.pause();
    try {
      assert.deepEqual(await reader.next("gap"), { type: "gap", channels: ["live/a", "kept/*"] });
    } finally {
      world.two.resume();
    }
    await reader.next("gap");
    assert.equal((await subscription.next()).value.reason, "no_history");
  });

  test("a killed node loses nothing that was acknowledged, and who comes back has each message once", async () => {
    const stays = await peer(world.three, "stays");
    await stays.join("kept/2");
    /** Reads at the node that is killed, and comes back through the balancer, behind the last message it has. */
    const seen = [];
    let moved = 0;
    let isOver = false;
    const follow = async () => {
      for (let at = world.one; !isOver; at = world.front) {
        const reader = new Peer(`${at.ws}/v1?token=${app.token("moves")}`);
        open.push(reader);
        const over = reader.closed.then(() => true);
        if (await Promise.race([over, reader.next("welcome").then(() => false)])) continue;
        const answer = await reader.ask({ type: "subscribe", channel: "kept/2", since: seen.at(-1) ?? 0 });
        if (answer.type === "ack") assert.equal(answer.recovered, true);
        moved += 1;
        const read = () => seen.push(...messages(reader).map(({ seq }) => seq)) && reader.frames.splice(0);
        while (!isOver && !(await Promise.race([over, sleep(20)]))) read();
        read();
      }
    };
    const following = follow();
    const acknowledged = [];
    /** Sends each number until it is acknowledged, under its key. */
    const write = async (name) => {
      for (let n = 0; n < sized(60, 150); n += 1) {
        for (;;) {
          const body = { data: `${name}-${n}`, idempotencyKey: `${name}-${n}` };
          const answer = await app
            .call("POST", "/channels/kept/2/publish", body, { at: world.front })
            .catch(() => ({}));
          if (answer.status === 200) break;
        }
        acknowledged.push(`${name}-${n}`);
      }
    };
    const writing = ["a", "b", "c"].map(write);
    await until("some are published, and the reader is there", () => moved > 0 && acknowledged.length > sized(20, 60));
    await world.one.kill();
    await Promise.all(writing);
    await until("who stays has all", () => messages(stays).length >= acknowledged.length);
    assert.deepEqual(
      messages(stays)
        .map(({ data }) => data)
        .sort(),
      acknowledged.sort(),
    );
    const seqs = messages(stays).map(({ seq }) => seq);
    assert.deepEqual(
      seqs,
      Array.from({ length: acknowledged.length }, (_, n) => n + 1),
    );
    await until("who moves has all", () => seen.length >= seqs.length);
    isOver = true;
    await following;
    assert.deepEqual(seen, seqs);
    assert.ok(moved >= 2);
  });
});
