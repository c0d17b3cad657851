// Channels that keep their messages, on three nodes behind a balancer: one order for all, and nothing is lost when a node is killed.

import assert from "node:assert/strict";
import { after, before, describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { App, Peer } from "../harness/realtime.mjs";
import { sleep, until } from "../harness/server.mjs";

describe("channels that keep their messages, on a cluster", () => {
  const world = onCluster();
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
    const count = 100;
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
      for (let n = 0; n < 150; n += 1) {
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
    await until("some are published", () => acknowledged.length > 60);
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
