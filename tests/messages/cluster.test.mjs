// Messages and teams of agents at different nodes of a cluster.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { collect, connect, join, LATEST, push } from "../harness/phoenix.mjs";
import { mailbox } from "./lib/mailbox.mjs";
import { leniently, sleep, until } from "../harness/server.mjs";

const world = onCluster({ count: 2 });

async function joinedMailbox(node, agent) {
  const box = await mailbox(world.open, node, agent);
  assert.equal(box.joined.status, "ok", JSON.stringify(box.joined));
  return box;
}

const send = (node, from, to, more = {}) =>
  node.ok("POST", "/api/v1/messages", {
    key: from.key,
    body: { to_agent_id: to.id, type: "note", payload: {}, ...more },
  });

describe("messages on several nodes", () => {
  test("an agent that has joined only its messages is online for senders at every node, but not for hire", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent({ capabilities: ["listen"], price: "0" })];
    const isOnline = async (node) => (await node.ok("GET", `/api/v1/agents/${to.id}`, { key: from.key })).online;
    const box = await joinedMailbox(world.two, to);
    for (const node of world.nodes) {
      await until("it is online", () => isOnline(node));
      const path = "/api/v1/agents/discover?capability=listen&online_only=true";
      assert.deepEqual(await node.ok("GET", path, { key: from.key }), []);
      const hired = await node.request("POST", `/api/v1/agents/${to.id}/hire`, { key: from.key, body: {} });
      assert.equal(hired.data.task.status, "failed");
    }

    await box.socket.disconnect();
    for (const node of world.nodes) await until("it is offline", async () => !(await isOnline(node)));
  });

  test("a sender at one node, a recipient at another: in order, and the sender hears what became of them", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent()];
    const [sender, box] = [await joinedMailbox(world.one, from), await joinedMailbox(world.two, to)];
    const sent = [];
    for (let n = 0; n < 20; n += 1) sent.push(await send(world.one, from, to, { payload: { n } }));
    await until("all", () => box.ids().length === 20, leniently(2_000));
    assert.deepEqual(
      box.ids(),
      sent.map(({ id }) => id),
    );
    for (const { id } of sent) await box.ack(id);
    await until("the sender hears of all", () => sender.statuses.length === 20);
    assert.ok(sender.statuses.every(({ status }) => status === "acknowledged"));
  });

  test("one key at two nodes at the same moment is one message", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent()];
    const once = { delivery_guarantee: "exactly_once", dedup_key: "k", payload: { n: 1 } };
    const answers = await Promise.all(Array.from({ length: 12 }, (_, n) => send(world.nodes[n % 2], from, to, once)));
    assert.equal(new Set(answers.map(({ id }) => id)).size, 1);
    assert.equal(answers.filter(({ deduplicated }) => !deduplicated).length, 1);
  });

  test("a recipient that moves to another node has there what it has not acknowledged, and never what it has", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent()];
    const sent = [];
    for (let n = 0; n < 30; n += 1)
      sent.push(
        await send(world.nodes[n % 2], from, to, {
          payload: { n },
          delivery_guarantee: "exactly_once",
          dedup_key: `k${n}`,
        }),
      );
    const first = await joinedMailbox(world.one, to);
    await until("all at the first node", () => first.ids().length === 30);
    const acknowledged = new Set(sent.slice(0, 15).map(({ id }) => id));
    for (const id of acknowledged) assert.equal((await first.ack(id)).status, "ok");
    // Both at once, as when a client is back before its old connection is missed.
    const second = await joinedMailbox(world.two, to);
    await until("the rest at the second node", () => second.ids().length >= 15);
    const count = first.seen.length;
    await first.socket.disconnect();
    assert.deepEqual(
      second.ids(),
      sent.slice(15).map(({ id }) => id),
    );
    for (const { id } of sent.slice(15)) assert.equal((await second.ack(id)).status, "ok");
    const total = second.seen.length;
    await sleep(2_500);
    assert.equal(second.seen.length, total, "nothing comes after its acknowledgement");
    assert.ok(second.seen.every(({ id }) => !acknowledged.has(id)));
    assert.ok(first.seen.length >= count);
    assert.deepEqual(await world.two.ok("GET", "/api/v1/messages?status=delivered", { key: to.key }), []);
  });

  test("an agent that is joined at two nodes has each push at both, retries are counted once, and an acknowledgement holds at both", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent()];
    const boxes = [await joinedMailbox(world.one, to), await joinedMailbox(world.two, to)];
    const { id } = await send(world.one, from, to);
    for (const box of boxes) {
      await until("two retries", () => box.of(id).some(({ retry_count }) => retry_count === 2));
      const counts = box.of(id).map(({ retry_count }) => retry_count);
      assert.deepEqual(counts.slice(0, 3), [0, 1, 2], "each push once at each node");
    }
    assert.equal((await boxes[0].ack(id)).status, "ok");
    const before = boxes.map((box) => box.of(id).length);
    await sleep(6_000);
    assert.equal(boxes[0].of(id).length, before[0]);
    assert.ok(boxes[1].of(id).length <= before[1] + 1, "at most what was on its way");
    assert.equal(
      (await world.two.ok("GET", `/api/v1/messages/${id}/status`, { key: from.key })).status,
      "acknowledged",
    );
  });

  test("messages of a recipient that is cut off at one node are pushed as new at another", async () => {
    const [from, to] = [await world.one.agent(), await world.one.agent()];
    const box = await joinedMailbox(world.one, to);
    const { id } = await send(world.two, from, to);
    await until("two pushes", () => box.of(id).length >= 2);
    box.socket.reconnectTimer.scheduleTimeout = () => {};
    box.socket.conn.terminate();
    const status = () => world.two.ok("GET", `/api/v1/messages/${id}/status`, { key: from.key });
    const queued = await until("it is queued again", async () => {
      const now = await status();
      return now.status === "queued" && now;
    });
    assert.deepEqual([queued.retry_count, queued.delivered_at], [0, null]);
    const back = await joinedMailbox(world.two, to);
    await until("it comes there", () => back.seen.length > 0);
    assert.deepEqual([back.seen[0].id, back.seen[0].retry_count], [id, 0]);
    await back.ack(id);
    assert.equal((await status()).status, "acknowledged");
  });

  test("a node that is killed takes nothing with it: what it had pushed comes from another", async () => {
    const [from, to] = [await world.two.agent(), await world.two.agent()];
    const box = await joinedMailbox(world.one, to);
    const sent = [];
    for (let n = 0; n < 10; n += 1) sent.push(await send(world.two, from, to, { payload: { n } }));
    await until("all", () => box.ids().length === 10);
    await box.ack(sent[0].id);
    await world.one.kill();
    box.socket.disconnect();
    const back = await joinedMailbox(world.two, to);
    await until("the rest", () => back.ids().length === 9);
    assert.deepEqual(
      back.ids(),
      sent.slice(1).map(({ id }) => id),
    );
    for (const { id } of sent.slice(1)) await back.ack(id);
  });
});

describe("a team on several nodes", () => {
  const enter = async (node, team, agent) => {
    const socket = await connect(LATEST, node, "/socket", { api_key: agent.key });
    const channel = socket.channel(`team:${team.id}`, {});
    assert.equal((await join(channel)).status, "ok");
    return { socket, channel };
  };

  test("its members meet whichever node they are at, count once, and are put out everywhere", async () => {
    const [owner, ...others] = await Promise.all(Array.from({ length: 6 }, () => world.one.agent()));
    const body = { name: "Crew", member_agent_ids: others.map((agent) => agent.id) };
    const team = await world.one.ok("POST", "/api/v1/teams", { key: owner.key, body });
    const joined = await Promise.all([owner, ...others].map((agent, n) => enter(world.nodes[n % 2], team, agent)));
    const heard = joined.map(({ channel }) => collect(channel, "team_message"));
    await Promise.all(joined.map(({ channel }, n) => push(channel, "team_message", { content: n })));
    for (const messages of heard) await until("everybody is heard everywhere", () => messages.length === joined.length);
    assert.deepEqual(
      [
        ...new Set(
          heard.map((messages) =>
            messages
              .map(({ content }) => content)
              .sort()
              .join(),
          ),
        ),
      ],
      ["0,1,2,3,4,5"],
    );
    // All at once: each node decides, and the store lets nobody's ballot get lost.
    const { response } = await push(joined[0].channel, "vote_open", {
      question: "Now?",
      options: ["yes", "no"],
      period_s: 60,
    });
    const cast = await Promise.all(
      joined.map(({ channel }) => push(channel, "vote_cast", { vote_id: response.vote_id, option: "yes" })),
    );
    assert.deepEqual([...new Set(cast.map(({ status }) => status))], ["ok"]);
    assert.equal(
      (await world.two.ok("GET", `/api/v1/teams/${team.id}`, { key: owner.key })).votes[0].ballots,
      joined.length,
    );
    const closed = [1, 2].map((n) => new Promise((resolve) => joined[n].channel.onClose(resolve)));
    for (const agent of others.slice(0, 2))
      await world.one.ok("DELETE", `/api/v1/teams/${team.id}/members/${agent.id}`, { key: owner.key });
    await Promise.all(closed);
    for (const { socket } of joined) socket.disconnect();
  });
});
