// What the channels at /v1 have beyond the hosted service, where a namespace turns it on: a history from which one goes on after a
// drop, publishing once under a key, and groups that share the messages.

import assert from "node:assert/strict";
import { before, describe, test } from "node:test";
import { SignallingClient } from "@metered-ca/realtime";
import { muster } from "../harness/cli.mjs";
import { onApp } from "../harness/realtime.mjs";
import "./lib/realtime-sdk.mjs";
import { sleep, until } from "../harness/server.mjs";

describe("channels that keep their messages", () => {
  const world = onApp();
  const { peer } = world;
  before(async () => {
    await world.app.namespace("kept/", { history_messages: 5 });
    await world.app.namespace("jobs", { groups: true });
    await world.app.namespace("kept/jobs/", { history_messages: 100, groups: true });
  });
  const publish = (channel, data, more) => world.app.call("POST", `/channels/${channel}/publish`, { data, ...more });
  /** The data of the next messages. */
  const hear = async (from, count) => {
    const heard = [];
    while (heard.length < count) heard.push((await from.next("message")).data);
    return heard;
  };

  test("a message carries its seq, id and time, for subscribers and for its publisher", async () => {
    const [from, to] = [await peer("from"), await peer("to")];
    assert.equal((await to.ask({ type: "subscribe", channel: "kept/1" })).seq, 0);
    const { id, seq, ts, ...ack } = await from.ask({ type: "publish", channel: "kept/1", data: { n: 1.5 } });
    assert.deepEqual({ ...ack, requestId: "" }, { type: "ack", requestId: "" });
    assert.equal(seq, 1);
    assert.ok(Math.abs(ts - Date.now()) < 60_000);
    assert.deepEqual(await to.next("message"), {
      type: "message",
      channel: "kept/1",
      from: "from",
      data: { n: 1.5 },
      id,
      seq,
      ts,
    });
    const answer = (await publish("kept/1", null, { from: "backend" })).body;
    assert.equal(answer.seq, 2);
    assert.deepEqual(await to.next("message"), {
      type: "message",
      channel: "kept/1",
      from: "backend",
      data: null,
      id: answer.id,
      seq: 2,
      ts: answer.ts,
    });
    // Other channels are as they were.
    await to.join("plain");
    assert.deepEqual(Object.keys(await from.ask({ type: "publish", channel: "plain", data: 1 })), [
      "type",
      "requestId",
    ]);
    assert.deepEqual(await to.next("message"), { type: "message", channel: "plain", from: "from", data: 1 });
  });

  test("a returning subscriber gets the messages it missed, once each and in order", async () => {
    const reads = await peer("reads");
    await reads.join("kept/2");
    for (let n = 1; n <= 3; n += 1) await publish("kept/2", n);
    const last = (await reads.next(({ seq }) => seq === 2)).seq;
    await reads.close();
    const back = await peer("reads");
    const { requestId, ...ack } = await back.ask({ type: "subscribe", channel: "kept/2", since: last });
    assert.ok(requestId);
    assert.deepEqual(ack, { type: "ack", seq: 3, recovered: true });
    await publish("kept/2", 4);
    assert.deepEqual(await hear(back, 2), [3, 4]);
    // Only the last five are kept.
    for (let n = 5; n <= 9; n += 1) await publish("kept/2", n);
    const late = await peer("late");
    assert.equal((await late.ask({ type: "subscribe", channel: "kept/2", since: 3 })).recovered, false);
    assert.deepEqual(await hear(late, 5), [5, 6, 7, 8, 9]);
    const ahead = await peer("ahead");
    assert.equal((await ahead.ask({ type: "subscribe", channel: "kept/2", since: 1_000 })).recovered, false);
    const recent = await peer("recent");
    await recent.ask({ type: "subscribe", channel: "kept/2", last: 2 });
    assert.deepEqual(await hear(recent, 2), [8, 9]);
    // The same connection may ask again.
    await recent.ask({ type: "subscribe", channel: "kept/2", since: 7 });
    assert.deepEqual(await hear(recent, 2), [8, 9]);
    await publish("kept/2", 10);
    for (const one of [late, ahead, recent]) assert.deepEqual(await hear(one, 1), [10]);
    for (const one of [late, ahead, recent]) await one.drained();
    assert.ok(![late, ahead, recent].some((one) => one.frames.some(({ type }) => type === "message")));
  });

  test("a message that is sent again under its key is published once", async () => {
    const [from, to] = [await peer("from"), await peer("to")];
    await to.join("kept/3");
    const first = await from.ask({ type: "publish", channel: "kept/3", data: 1, idempotencyKey: "k" });
    const again = await from.ask({ type: "publish", channel: "kept/3", data: 1, idempotencyKey: "k" });
    const rest = (await publish("kept/3", 1, { idempotencyKey: "k" })).body;
    for (const { id, seq, ts } of [again, rest]) assert.deepEqual([id, seq, ts], [first.id, first.seq, first.ts]);
    assert.equal(rest.delivered, 0);
    assert.equal((await publish("kept/3", 9, { idempotencyKey: "k" })).body.error, "idempotency_mismatch");
    assert.match((await publish("kept/3", 9, { idempotencyKy: "k" })).body.message, /`idempotencyKey`/);
    // Keys are of their channel.
    assert.equal((await publish("kept/4", 1, { idempotencyKey: "k" })).body.seq, 1);
    await publish("kept/3", 2);
    assert.deepEqual(await hear(to, 2), [1, 2]);
    assert.equal((await publish("kept/3", 1, { idempotencyKey: "" })).status, 400);
  });

  test("the header Idempotency-Key prevents a duplicate, but discards no different message", async () => {
    const headers = { "idempotency-key": "k" };
    const post = (channel, data) => world.app.call("POST", `/channels/${channel}/publish`, { data }, { headers });
    const numbers = [];
    for (const data of ["one", "one", "two"]) numbers.push((await post("kept/header", data)).body.seq);
    assert.deepEqual(numbers, [1, 1, 2]);

    const reader = await peer("reader");
    await reader.ask({ type: "subscribe", channel: "without-history" });
    for (const data of ["one", "one", "two"]) assert.equal((await post("without-history", data)).body.seq, undefined);
    assert.deepEqual(await hear(reader, 2), ["one", "two"]);
  });

  test("the command says when a namespace turns off a feature that its channels had", async () => {
    const server = ["--url", world.server.url, "--token", world.app.owner.token];
    const set = async (...args) => (await muster(["app", "namespace", world.app.id, ...args, ...server])).stderr;
    assert.equal(await set("mail/", "--history-messages", "9"), "");
    assert.match(await set("mail/urgent/", "--groups"), /mail\/urgent\/ no longer have history\./);
    assert.match(await set("mail/urgent/", "--history-messages", "9"), /no longer have groups\./);
  });

  test("a backend reads the history page by page", async () => {
    for (let n = 1; n <= 5; n += 1) await publish("kept%2F5", n, { peerMetadata: { n } });
    const read = async (query) => (await world.app.call("GET", `/channels/kept/5/history${query}`)).body;
    const all = await read("");
    assert.deepEqual([all.channel, all.seq, all.next, all.messages.length], ["kept/5", 5, undefined, 5]);
    assert.deepEqual([all.messages[0].data, all.messages[0].fromMetadata, all.messages[0].seq], [1, { n: 1 }, 1]);
    const data = ({ messages }) => messages.map((message) => message.data);
    assert.deepEqual(data(await read("?last=2")), [4, 5]);
    const part = await read("?since=1&limit=2");
    assert.deepEqual([data(part), part.next], [[2, 3], 3]);
    assert.deepEqual(data(await read("?since=3")), [4, 5]);
    assert.deepEqual((await world.app.call("GET", "/channels/kept/nothing/history")).body, {
      channel: "kept/nothing",
      messages: [],
      seq: 0,
    });
    const blind = await world.app.makeKey({ type: "secret", actions: ["publish"] });
    assert.equal((await world.app.call("GET", "/channels/kept/5/history", undefined, { key: blind })).status, 403);
  });

  test("a message goes to one member of each group, and to all who are in none", async () => {
    const [a, b, c, all, from] = [
      await peer("a"),
      await peer("b"),
      await peer("c"),
      await peer("all"),
      await peer("from"),
    ];
    for (const worker of [a, b])
      assert.equal((await worker.ask({ type: "subscribe", channel: "jobs/1", group: "researchers" })).type, "ack");
    await c.ask({ type: "subscribe", channel: "jobs/1", group: "writers" });
    await all.join("jobs/1");
    // It is a member, too, but not for what it says itself.
    await from.ask({ type: "subscribe", channel: "jobs/1", group: "writers" });
    for (let n = 0; n < 10; n += 1) await from.ask({ type: "publish", channel: "jobs/1", data: n });
    const numbers = Array.from({ length: 10 }, (_, n) => n);
    assert.deepEqual(await hear(all, 10), numbers);
    assert.deepEqual(await hear(c, 10), numbers);
    const [first, second] = [await hear(a, 5), await hear(b, 5)];
    assert.deepEqual(
      [...first, ...second].sort((x, y) => x - y),
      numbers,
    );
    // Who leaves gets nothing more.
    await a.ask({ type: "unsubscribe", channel: "jobs/1" });
    await publish("jobs/1", "one");
    await publish("jobs/1", "two");
    assert.deepEqual(await hear(b, 2), ["one", "two"]);
    assert.ok(!a.frames.some(({ type }) => type === "message"));
  });

  test("the official client passes options behind the channel's name", async () => {
    const client = async (name) => {
      const made = new SignallingClient({ url: world.server.ws, tokenProvider: async () => world.app.token(name) });
      made.heard = [];
      made.on("message", ({ channel, data }) => made.heard.push([channel, data]));
      await made.connect();
      world.open.push(made);
      return made;
    };
    const [one, two, late] = [await client("one"), await client("two"), await client("late")];
    for (const worker of [one, two]) await worker.subscribe("kept/jobs/1?group=researchers");
    await publish("kept/jobs/1", 1);
    await publish("kept/jobs/1", 2);
    await until("each has one", () => one.heard.length + two.heard.length === 2);
    assert.deepEqual(
      [...one.heard, ...two.heard].sort(),
      [1, 2].map((n) => ["kept/jobs/1?group=researchers", n]),
    );
    await late.subscribe("kept/jobs/1?last=1");
    await until("it has the last", () => late.heard.length === 1);
    assert.deepEqual(late.heard, [["kept/jobs/1?last=1", 2]]);
    // Elsewhere a question mark is a letter like any other.
    await late.subscribe("who?last=1");
    await publish("who%3Flast=1", 3);
    await until("it has the message", () => late.heard.length === 2);
    assert.deepEqual(late.heard[1], ["who?last=1", 3]);
  });

  test("a feature that the namespace lacks is refused, and turning it on reaches open connections", async () => {
    const one = await peer("one");
    const ask = async (frame) => (await one.ask(frame)).code;
    assert.equal(await ask({ type: "publish", channel: "later/1", data: 1, idempotencyKey: "k" }), "not_enabled");
    assert.equal(await ask({ type: "subscribe", channel: "later/1", group: "g" }), "not_enabled");
    assert.equal(await ask({ type: "subscribe", channel: "jobs/2", group: "g", since: 1 }), "invalid_request");
    assert.equal((await one.ask({ type: "subscribe", channel: "later/1", since: 1 })).recovered, false);
    assert.equal((await world.app.call("GET", "/channels/later/1/history")).status, 409);
    await world.app.namespace("later", { history_ms: 60_000 });
    for (let n = 1; n <= 3; n += 1) assert.equal((await publish("later/1", n)).body.seq, n);
    assert.deepEqual(await hear(one, 3), [1, 2, 3]);
    assert.equal((await world.app.owned("PUT", "/namespaces/ends/so/", { groups: true })).prefix, "ends/so/");
    await world.app.owned("DELETE", "/namespaces/later");
    assert.equal((await publish("later/1", 4)).body.seq, undefined);
    assert.deepEqual(await hear(one, 1), [4]);
  });

  test("a backend alone publishes to the same history", async () => {
    await world.app.namespace("alone/", { history_messages: 10 });
    // As long as nobody is connected, the node need not remember what the app has.
    await sleep(2_200);
    assert.equal((await publish("alone/1", 1, { idempotencyKey: "k" })).body.seq, 1);
    await world.server.stop();
    await world.server.startAgain();
    assert.equal((await world.app.call("GET", "/channels/alone/1/history")).body.messages.length, 1);
    assert.equal((await publish("alone/1", 2)).body.seq, 2);
    assert.equal((await world.app.call("GET", "/channels/alone/1/history?last=150")).body.messages.length, 2);
  });

  test("subscribing again with another group moves the peer to that group", async () => {
    const [worker, other] = [await peer("worker"), await peer("other")];
    const join = async (of, group) =>
      assert.equal((await of.ask({ type: "subscribe", channel: "jobs/3", group })).type, "ack");
    await join(worker, undefined);
    await join(other, "a");
    await join(worker, "a");
    for (let n = 0; n < 4; n += 1) await publish("jobs/3", n);
    assert.deepEqual([...(await hear(worker, 2)), ...(await hear(other, 2))].sort(), [0, 1, 2, 3]);
    await join(worker, undefined);
    await publish("jobs/3", 4);
    assert.deepEqual([await hear(worker, 1), await hear(other, 1)], [[4], [4]]);
    assert.equal((await worker.ask({ type: "subscribe", channel: "jobs/3?group=" })).code, "invalid_request");
  });

  test("a subscriber that does not read for a while misses nothing", async () => {
    await world.app.namespace("big/", { history_messages: 1_000 });
    const slow = await peer("slow");
    await slow.join("big/1");
    slow.socket.pause();
    const data = "x".repeat(30_000);
    for (let n = 0; n < 400; n += 20)
      await Promise.all(Array.from({ length: 20 }, (_, at) => publish("big/1", { n: n + at, data })));
    slow.socket.resume();
    const seqs = [];
    while (seqs.length < 400) seqs.push((await slow.next("message")).seq);
    assert.deepEqual(
      seqs,
      Array.from({ length: 400 }, (_, n) => n + 1),
    );
  });

  test("a subscriber that falls behind the history is disconnected, and skips no message", async () => {
    const slow = await peer("slower");
    await slow.join("kept/slow");
    const seqs = [];
    const outcome = new Promise((resolve) => {
      slow.socket.on("close", () => resolve("closed"));
      slow.socket.on("message", (frame) => {
        const { type, seq } = JSON.parse(frame);
        if (type === "message") seqs.push(seq);
        if (seq === 400) resolve("received the last message");
      });
    });

    slow.socket.pause();
    const data = "x".repeat(30_000);
    for (let sent = 0; sent < 400; sent += 20) {
      await Promise.all(Array.from({ length: 20 }, () => publish("kept/slow", data)));
    }
    slow.socket.resume();

    assert.equal(await outcome, "closed");
    assert.equal(seqs.at(-1), seqs.length);
  });

  test("the history survives a restart", async () => {
    await world.app.namespace("stays/", { history_messages: 1_000 });
    const writer = await peer("writer");
    let acknowledged = 0;
    const writing = (async () => {
      for (let n = 1; (await writer.ask({ type: "publish", channel: "stays/1", data: n })).type === "ack"; n += 1)
        acknowledged = n;
    })();
    await until("some are published", () => acknowledged > 50);
    await world.server.kill();
    await writing;
    await world.server.startAgain();
    const back = await peer("back");
    const { seq } = await back.ask({ type: "subscribe", channel: "stays/1", since: 0 });
    assert.ok(seq >= acknowledged, `${seq} of ${acknowledged}`);
    assert.deepEqual(
      await hear(back, seq),
      Array.from({ length: seq }, (_, n) => n + 1),
    );
  });
});
