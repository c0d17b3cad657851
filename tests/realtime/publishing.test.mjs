// Publishing at /v1, by socket and by REST: rates, sizes, options and seqs.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { list } from "../harness/admin.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { becomes } from "../harness/hosted-world.mjs";
import { onNode } from "../harness/node.mjs";
import { App } from "../harness/realtime.mjs";
import { Server, until } from "../harness/server.mjs";

const messages = (peer) => peer.frames.filter(({ type }) => type === "message");

describe("publishing", { concurrency: true }, () => {
  onNode("on one node", [], (world) => {
    const connect = async (app, name) => {
      const peer = await app.peer(name);
      world.closers.push(() => peer.close());
      return peer;
    };

    test("a member of a durable group drains a backlog faster than its rate of frames", async () => {
      const app = await App.make(world.server, { limits: { messages_per_second: 5 } });
      await app.namespace("jobs", { groups: true });
      const member = await connect(app, "member");
      await member.ask({ type: "subscribe", channel: "jobs?group=workers", slots: 0 });
      await inBatches(1_200, (data) => app.call("POST", "/channels/jobs/publish", { data }));
      member.socket.on("message", (text) => {
        const { delivery } = JSON.parse(text);
        if (delivery) member.write({ type: "done", delivery });
      });
      await member.ask({ type: "subscribe", channel: "jobs?group=workers", slots: 100 });
      await until("it has all", () => messages(member).length === 1_200 || member.socket.readyState > 1);
      assert.equal(member.socket.readyState, 1);
    });

    test("the log warns if a durable and a non-durable group have the same name", async () => {
      const app = await App.make(world.server);
      await app.namespace("jobs", { groups: true });
      const join = async (group, slots) =>
        (await connect(app, "member")).ask({ type: "subscribe", channel: `jobs?group=${group}`, slots });
      const isWarned = (group) =>
        world.server.logs.split("\n").some((line) => line.includes("non-durable") && line.includes(group));

      for (const slots of [1, 1]) await join("all-durable", slots);
      for (const slots of [undefined, undefined]) await join("all-plain", slots);
      for (const slots of [1, undefined]) await join("durable-first", slots);
      for (const slots of [undefined, 1]) await join("plain-first", slots);
      await until("both warnings", () => isWarned("durable-first") && isWarned("plain-first"));
      assert.ok(!isWarned("all-durable") && !isWarned("all-plain"));
    });

    test("a peer answers more open questions at once than its rate of frames allows", async () => {
      const app = await App.make(world.server, { limits: { messages_per_second: 5 } });
      await inBatches(100, () =>
        app.call("POST", "/interventions", { to: "boss", question: "?", deadline_ms: 600_000 }),
      );
      const boss = await connect(app, "boss");
      await until("it has all", () => boss.frames.length === 100);
      for (const { id } of boss.frames.splice(0)) boss.write({ type: "intervention_reply", id, answer: "yes" });
      await until("all are answered", () => boss.frames.length === 100 || boss.socket.readyState > 1);
      assert.equal(boss.socket.readyState, 1);
    });

    test("REST and a socket measure data alike, and only a new message is charged", async () => {
      const app = await App.make(world.server);
      await app.namespace("kept", { history_messages: 10 });
      const peer = await connect(app, "writer");
      // As Python writes it.
      const escaped = (count) => `"${"\\u6f22".repeat(count)}"`;
      for (const [count, status, type] of [
        [21_000, 200, "ack"],
        [22_000, 413, "error"],
      ]) {
        assert.equal((await app.call("POST", "/channels/room/publish", `{"data":${escaped(count)}}`)).status, status);
        peer.write(`{"type":"publish","channel":"room","requestId":"${count}","data":${escaped(count)}}`);
        assert.equal((await peer.next(({ requestId }) => requestId === `${count}`)).type, type);
      }
      await app.call("POST", "/channels/kept/publish", { data: 1, idempotencyKey: "once" });
      await app.call("POST", "/channels/kept/publish", { data: 1, idempotencyKey: "once" });
      await peer.ask({ type: "publish", channel: "kept", data: 1, idempotencyKey: "once" });
      assert.equal(
        (await app.call("POST", "/interventions", { to: "boss", question: "?", deadline_ms: 0 })).status,
        400,
      );
      assert.equal((await app.call("GET", "/usage")).body.messagesUsed, 3);
    });

    test("an escaped star subscribes to the channel with a plain one, and other backslashes are plain", async () => {
      const app = await App.make(world.server);
      const reader = await app.peer("reader", { channels: ["calc/2\\*3", "dir*"] });
      world.closers.push(() => reader.close());
      const writer = await connect(app, "josé");
      await app.namespace("calc/", { history_messages: 10 });
      await writer.ask({ type: "publish", channel: "calc/2*3", data: "before" });
      assert.equal((await reader.ask({ type: "subscribe", channel: "calc/2\\*3", last: 1 })).type, "ack");
      assert.equal((await reader.ask({ type: "subscribe", channel: "dir\\file" })).type, "ack");
      await becomes(() => messages(reader).length, 1);
      for (const channel of ["calc/2x3", "calc/2*3"]) await writer.ask({ type: "publish", channel, data: "live" });
      await becomes(() => messages(reader).length, 2);
      await reader.ask({ type: "unsubscribe", channel: "calc/2\\*3" });
      for (const channel of ["calc/2*3", "dir\\file"]) await writer.ask({ type: "publish", channel, data: "after" });
      await becomes(
        () => messages(reader).map(({ channel, from, data }) => `${channel} ${from} ${data}`),
        ["calc/2*3 josé before", "calc/2*3 josé live", "dir\\file josé after"],
      );
    });

    test("options in a name mean the same on any channel, and are no part of it when publishing", async () => {
      const app = await App.make(world.server);
      const [reader, writer] = [await connect(app, "reader"), await connect(app, "writer")];
      assert.equal((await reader.ask({ type: "subscribe", channel: "room?last=20" })).recovered, false);
      assert.equal((await reader.ask({ type: "subscribe", channel: "jobs?group=a" })).code, "not_enabled");
      await writer.ask({ type: "publish", channel: "room", data: 1 });
      await writer.ask({ type: "publish", channel: "room?last=20", data: 2 });
      await becomes(
        () => messages(reader).map(({ channel, data }) => [channel, data]),
        [
          ["room?last=20", 1],
          ["room?last=20", 2],
        ],
      );
      assert.equal((await app.call("GET", "/channels/room%3Flast=20/peers")).body.peers.length, 1);
      await app.namespace("kept", { history_messages: 10 });
      for (const channel of ["kept?last=5&colour=red", "kept?last=5&slots=2"])
        assert.equal((await reader.ask({ type: "subscribe", channel })).code, "invalid_request");
    });
  });

  test("a member learns that its durable group is new, also after the group has expired", async (t) => {
    const server = await Server.start({ set: ["drills.enabled=true"] });
    t.after(() => server.end());
    const app = await App.make(server);
    await app.namespace("jobs", { groups: true });
    const isCreatedBy = async (request, claims) => {
      const member = await app.peer("member", claims);
      const ack = await member.ask({ type: "subscribe", ...request });
      await member.close();
      return ack.group_created;
    };
    const request = { channel: "jobs?group=workers", slots: 1 };
    assert.deepEqual([await isCreatedBy(request), await isCreatedBy(request)], [true, undefined]);

    await server.advanceClock(25 * 3_600_000);
    assert.equal(await isCreatedBy(request, { exp: Math.floor(Date.now() / 1_000) + 26 * 3_600 }), true);
  });

  test("a channel that was purged while idle goes on from its last seq, and a group's loss raises an alert", async (t) => {
    const server = await Server.start({ set: ["drills.enabled=true", "alerts.every_ms=100"] });
    t.after(() => server.end());
    const owner = await server.user();
    const app = await App.make(server, { owner });
    await app.namespace("jobs", { groups: true });
    const member = await app.peer("member");
    await member.ask({ type: "subscribe", channel: "jobs?group=workers", slots: 0 });
    await app.call("POST", "/channels/jobs/publish", { data: "never processed" });
    await member.close();

    await app.namespace("runs/", { history_ms: 3_600_000 });
    const publish = async () => (await app.call("POST", "/channels/runs/1/publish", { data: 1 })).body.seq;
    assert.deepEqual([await publish(), await publish()], [1, 2]);
    await server.advanceClock(26 * 3_600_000, { purge: true });
    await until("it is purged", () => server.logs.includes("purged expired rows"));
    assert.deepEqual([(await app.call("GET", "/channels/runs/1/history")).body.seq, await publish()], [2, 3]);
    const alerts = () => list(server, owner, "alerts");
    await until("the owner is told", async () => (await alerts()).some(({ type }) => type === "group_messages_lost"));
  });
});
