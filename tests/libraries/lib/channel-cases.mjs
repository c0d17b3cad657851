// How every library uses realtime channels. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { Proxy } from "../../harness/proxy.mjs";
import { App } from "../../harness/realtime.mjs";
import { until } from "../../harness/server.mjs";
import { parked, PLAN, resultOf, trying } from "./market.mjs";

/** A member that is bound to an app, in which the channels under `kept/` have history. `page` is a plain peer. */
async function boundMember(market, { historyMessages = 1_000 } = {}) {
  const member = await market.member({ name: "Scout" });
  const app = await App.make(market.server, { owner: member.owner });
  await app.owned("PATCH", "", { agents: [member.id] });
  await app.namespace("kept/", { history_messages: historyMessages });

  const page = await app.peer("page", { peerMetadata: { role: "reader" } });
  market.t.after(() => page.close());
  const publish = async (channel, data) =>
    assert.equal((await page.ask({ type: "publish", channel, data })).type, "ack");
  return { member, app, page, publish };
}

/**
 * Lets a step's message arrive while its worker gets no response, and then calls `disturb`. Asserts that the task
 * completes, and that the message has arrived once.
 */
async function assertSentOnce(market, [method, to], disturb) {
  const { member, page } = await boundMember(market);
  const isDirect = method === "send_to_peer";
  if (!isDirect) await page.ask({ type: "subscribe", channel: to });
  const nextData = async () => (await page.next(isDirect ? "direct" : "message")).data;

  const proxy = await Proxy.before(market.server);
  market.t.after(() => proxy.end());
  proxy.passes = (data) => {
    if (!/POST \/v1\/(peers|channels)\//.test(data)) return true;
    proxy.passes = () => true;
    for (const [near, far] of proxy.pairs) far.unpipe(near);
    return true;
  };
  const worker = await member.start({ handlers: [PLAN] }, { MUSTER_URL: proxy.url }).says(/Serving/);

  const task = await member.submit([method, to, "hello"]);
  assert.equal(await nextData(), "hello");
  await disturb({ member, proxy, worker });
  await resultOf(task);
  await resultOf(await member.submit([method, to, "next"]));
  assert.equal(await nextData(), "next");
}

const MESSAGE_TARGETS = [
  ["send_to_peer", "page"],
  ["publish", "live/a"],
  ["publish", "kept/a"],
];

/** Starts a subscriber behind a proxy. `outage(work)` keeps it disconnected while `work` runs. */
async function startSubscriber(market, member, channel, options) {
  const proxy = await Proxy.before(market.server);
  market.t.after(() => proxy.end());
  const program = await member.start([["subscribe", channel, options]], { MUSTER_URL: proxy.url }).says(/subscribed/);
  const events = () => program.lines.flatMap(({ event }) => event ?? []);

  return {
    events: (count) => until(`${count} events`, () => events().length >= count && events()),
    untilPrinted: (pattern) => program.says(pattern),
    failure: async () => (await program.succeeds()).lines.at(-1).result.error,
    /** Sends a short frame as if it came from the node. The subscription's connection is the newest one. */
    inject(frame) {
      const text = Buffer.from(JSON.stringify(frame));
      const [toSubscriber] = [...proxy.pairs].at(-1);
      toSubscriber.write(Buffer.concat([Buffer.from([0x81, text.length]), text]));
    },
    async outage(work) {
      proxy.passes = () => false;
      proxy.cut();
      await work();
      proxy.passes = () => true;
      proxy.cut();
    },
  };
}

const summaries = (events) => events.map(({ type, data, reason, peer }) => `${type} ${data ?? reason ?? peer.id}`);

/** These cases are quick, so channels.test.mjs runs them in CI. */
export const CENTRAL_CHANNEL_CASES = {
  async "a subscription resumes without a repeat, and reports what has expired"(market) {
    const { member, publish } = await boundMember(market, { historyMessages: 2 });
    await publish("kept/a", 1);
    await publish("kept/a", 2);
    const subscriber = await startSubscriber(market, member, "kept/a", { last: 1, gaps: true });
    const [first] = await subscriber.events(1);
    const metadata = { role: "reader" };
    assert.deepEqual(first, { type: "message", channel: "kept/a", from: "page", metadata, data: 2, seq: 2 });

    await subscriber.outage(async () => {
      for (const number of [3, 4]) await publish("kept/a", number);
    });
    await subscriber.events(3);
    await subscriber.outage(async () => {
      for (const number of [5, 6, 7]) await publish("kept/a", number);
    });

    assert.deepEqual(summaries(await subscriber.events(6)), [
      "message 2",
      "message 3",
      "message 4",
      "gap expired",
      "message 6",
      "message 7",
    ]);
  },

  async "a client publishes, lists peers and sends to one, and is told what it cannot do"(market) {
    const { member, page } = await boundMember(market);
    await page.join("kept/a");
    const [stored, live, peers, , absent, misused] = await member.commands(
      ["publish", "kept/a", { n: 1 }],
      ["publish", "live/a", { n: 2 }],
      ["peers", "kept/a"],
      ["send_to_peer", "page", "hello"],
      ["send_to_peer", "nobody", "hello"],
      ["subscribe", "kept/*", { since: 1 }],
    );

    assert.deepEqual([stored, live], [1, null]);
    assert.deepEqual(peers, [{ id: "page", metadata: { role: "reader" } }]);
    assert.deepEqual((await page.next("message")).data, { n: 1 });
    const { from, data } = await page.next("direct");
    assert.deepEqual([from, data], [`agent-${member.id}`, "hello"]);
    assert.match(absent.error, /No peer with this id/);
    assert.match(misused.error, /must not be a pattern/);
  },

  async "a peer's reply to a publication reaches the handler, and a replay repeats no step"(market) {
    const { member, page } = await boundMember(market);
    await member.worker(PLAN, { on: "direct", peers: true, script: [["reply"]] });
    await page.join("live/a");
    const task = await member.submit([
      "list",
      ["peers", "live/a"],
      trying(["send_to_peer", "nobody", 0]),
      ["send_to_peer", "page", "before"],
      ["publish", "live/a", "draft"],
      ["receive", "go"],
      ["send_to_peer", "page", "after"],
    ]);
    assert.equal((await page.next("direct")).data, "before");

    const { from } = await page.next("message");
    await page.ask({ type: "send", to: from, data: "approved" });
    assert.deepEqual((await page.next("direct")).data, { got: "approved", sender: null, metadata: { role: "reader" } });

    await parked(task);
    await page.ask({ type: "unsubscribe", channel: "live/a" });
    await task.notify("go");
    const [peers, absent] = await resultOf(task);
    assert.deepEqual(peers, [{ id: "page", metadata: { role: "reader" } }]);
    assert.match(absent.error, /No peer with this id/);
    assert.equal((await page.next("direct")).data, "after");
  },

  async "a worker that has not asked for peers never gets a peer's message"(market) {
    const { member, page } = await boundMember(market);
    const send = (data) => page.ask({ type: "send", to: `agent-${member.id}`, data });
    await member.worker({ on: "direct", script: [["send_to_peer", "page", "from the wrong worker"]] });
    assert.equal((await send("unwanted")).code, "peer_not_found");

    // During a deployment, the agent accepts peers while its earlier workers still run.
    await member.ok("PUT", "/agents/me", { handlers: { "on:direct": { peers: true } } });
    assert.equal((await send("wanted")).type, "ack");
    await member.worker({ on: "direct", peers: true, script: [["reply"]] });
    assert.equal((await page.next("direct")).data.got, "wanted");
  },

  async "a step's message whose response is lost arrives once"(market) {
    await Promise.all(MESSAGE_TARGETS.map((target) => assertSentOnce(market, target, ({ proxy }) => proxy.cut())));
  },

  async "a gap frame from the node becomes a gap"(market) {
    const { member } = await boundMember(market);
    const subscriber = await startSubscriber(market, member, "live/a", { gaps: true });
    subscriber.inject({ type: "gap", channels: ["live/a"] });
    assert.deepEqual(summaries(await subscriber.events(1)), ["gap no_history"]);
  },
};

export const CHANNEL_CASES = {
  async "a step's message arrives once although its worker crashes"(market) {
    async function crash({ member, proxy, worker }) {
      await worker.kill();
      proxy.cut();
      await member.worker(PLAN);
    }
    await Promise.all(MESSAGE_TARGETS.map((target) => assertSentOnce(market, target, crash)));
  },

  async "without history, a lost connection ends a subscription with an error"(market) {
    const { member, publish } = await boundMember(market);
    const subscriber = await startSubscriber(market, member, "live/a", {});
    await publish("live/a", 1);
    await subscriber.events(1);

    await subscriber.outage(() => publish("live/a", 2));
    assert.match(await subscriber.failure(), /history with `muster app namespace`/);
  },

  async "a subscription reports peers and direct messages, and ends when its agent is unbound"(market) {
    const { member, app, page } = await boundMember(market);
    await page.join("kept/a");
    const subscriber = await startSubscriber(market, member, "kept/a", { presence: true, direct: true, gaps: true });
    await subscriber.events(1);
    await page.ask({ type: "send", to: `agent-${member.id}`, data: "hello" });
    await subscriber.events(2);

    await subscriber.outage(() => page.ask({ type: "unsubscribe", channel: "kept/a" }));
    assert.deepEqual(summaries(await subscriber.events(4)), ["joined page", "direct hello", "gap direct", "left page"]);

    await app.owned("PATCH", "", { agents: [] });
    assert.match(await subscriber.failure(), /muster app bind/);
  },

  async "a slow reader is disconnected, and then catches up from the history"(market) {
    const { member, app, page } = await boundMember(market);
    const subscriber = await startSubscriber(market, member, "kept/a", { gate: "read" });
    await page.join("kept/a");

    // These messages exceed the 16 MiB that a subscription buffers.
    const numbers = Array.from({ length: 600 }, (_, index) => index + 1);
    const data = "x".repeat(30_000);
    for (const number of numbers) {
      const { body } = await app.call("POST", "/channels/kept%2Fa/publish", { data });
      assert.equal(body.seq, number);
    }
    await page.next(({ left }) => left?.length > 0);

    await market.openGate("read");
    await subscriber.untilPrinted(/"seq": ?600\b/);
    assert.deepEqual(
      (await subscriber.events(600)).map(({ seq }) => seq),
      numbers,
    );
  },

  async "after a temporary error, a client sends a message again with the same key"(market) {
    const keys = [];
    const errors = [
      [429, "a_future_limit"],
      [503, "draining"],
      [503, "backend_error"],
    ];
    const server = createServer(async (request, response) => {
      if (request.url === "/api/v1/version") return response.end('{"data": {"version": "0.3.0"}}');
      const [status, error] = errors.shift() ?? [400, "repeated"];
      keys.push((await json(request)).idempotencyKey);
      response.writeHead(status).end(JSON.stringify({ error, message: error }));
    });
    await once(server.listen(0, "127.0.0.1"), "listening");
    market.t.after(() => server.close());

    const member = await market.member();
    const env = { MUSTER_URL: `http://127.0.0.1:${server.address().port}` };
    const { lines } = await member.start([["send_to_peer", "page", "hello"]], env).succeeds();
    assert.match(lines[0].result.error, /repeated/);
    assert.deepEqual([keys.length, new Set(keys).size, typeof keys[0]], [4, 1, "string"]);
  },
};
