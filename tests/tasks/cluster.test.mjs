// Handoffs, the channel of a task and missed events, with the parties at different nodes.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { assertSound, credit, money } from "../harness/money.mjs";
import { collect, connect, join, LATEST, push } from "../harness/phoenix.mjs";
import { assertRefused } from "../harness/rest.mjs";
import { until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { complete, range } from "../harness/streams.mjs";
import { closing, sit } from "./lib/channel.mjs";
import { at } from "./lib/handoffs.mjs";
import { listen, settleOn } from "./lib/listeners.mjs";

const world = onCluster({ balancer: false });

describe("handoffs", () => {
  const agents = async () => {
    const [from, to] = [
      await world.one.agent({ name: "From" }),
      await world.one.agent({ name: "To", capabilities: ["code", "reportingc"] }),
    ];
    await credit(world.one, from, "10");
    return [from, to];
  };
  const enter = async (node, who, topic) => {
    const socket = await connect(LATEST, node, "/socket", { api_key: who.key });
    world.open.push(() => socket.disconnect());
    const channel = socket.channel(topic, {});
    assert.equal((await join(channel)).status, "ok");
    return channel;
  };

  test("two answers at once at two nodes: one wins, and both parties hear of it wherever they are", async () => {
    const [from, to] = await agents();
    const [one, two] = [at(world.one), at(world.two)];
    const updates = [
      collect(await enter(world.two, from, `messages:${from.id}`), "handoff_updated"),
      collect(await enter(world.one, to, `messages:${to.id}`), "handoff_updated"),
    ];
    const tally = { accepted: 0, declined: 0 };
    const rounds = sized(4, 10);
    for (let n = 0; n < rounds; n += 1) {
      const { id } = await one.hand(from, to, { price: "1" });
      const answers = await Promise.all([one.say(to, id, "accept"), two.say(to, id, "decline")]);
      const won = answers.filter(({ status }) => status === 200);
      assert.equal(won.length, 1, answers.map(({ text }) => text).join("\n"));
      assertRefused(
        answers.find(({ status }) => status !== 200),
        409,
        "HANDOFF_NOT_ACTIVE",
      );
      const { state } = await two.handoff(from, id);
      assert.equal(won[0].data.state, state);
      tally[state] += 1;
      if (state === "accepted") {
        const ends = await Promise.all([one.say(to, id, "complete", { result: n }), two.say(to, id, "fail")]);
        assert.equal(ends.filter(({ status }) => status === 200).length, 1, "ended once");
      }
      const final = (await one.handoff(from, id)).state;
      for (const told of updates)
        await until("both are told", () => told.some((update) => update.id === id && update.state === final));
    }
    assert.equal(tally.accepted + tally.declined, rounds);
    const [available, escrow] = await money(world.two, from);
    const [earned] = await money(world.two, to);
    assert.deepEqual([Number(available) + Number(earned), escrow], [10, "0"]);
    await assertSound(world.one);
  });

  test("what was declined at a node that did not live to cancel the task is cancelled by another, and refunded once", async () => {
    const [from, to] = await agents();
    const api = at(world.two);
    const told = collect(await enter(world.two, from, `messages:${from.id}`), "handoff_updated");
    const { id } = await api.hand(from, to, { price: "4" });
    // As the store is after the first of the two steps.
    await world.cluster.postgres.query(
      `UPDATE handoffs SET declined_at = created_at, reason = 'gone', to_cancel = true WHERE message = '${id}'`,
    );
    await until("it is cancelled", async () => (await api.handoff(from, id)).task.status === "cancelled");
    await until("it is told", () => told.some(({ state, reason }) => state === "declined" && reason === "gone"));
    await until(
      "it is done",
      async () => (await world.cluster.postgres.query("SELECT 1 FROM handoffs WHERE to_cancel")).length === 0,
    );
    const { state, task } = await api.handoff(to, id);
    assert.deepEqual([state, task.escrow], ["declined", "refunded"]);
    assert.deepEqual(await money(world.one, from), ["10", "0"]);
    await assertSound(world.one);
  });

  test("many accept at once at two nodes: accepted once", async () => {
    const [from, to] = await agents();
    const nodes = [at(world.one), at(world.two)];
    const told = collect(await enter(world.two, from, `messages:${from.id}`), "handoff_updated");
    const { id } = await nodes[0].hand(from, to, { price: "1" });
    const answers = await Promise.all(Array.from({ length: 8 }, (_, n) => nodes[n % 2].say(to, id, "accept")));
    assert.equal(
      new Set(answers.map(({ data }) => data?.accepted_at)).size,
      1,
      answers.map(({ text }) => text).join("\n"),
    );
    await until("the sender is told", () => told.some(({ state }) => state === "accepted"));
  });

  test("who says at one node that it is busy is busy at the other", async () => {
    const [from, to] = await agents();
    await enter(world.one, to, "agents:discovery");
    const eyes = await enter(world.two, from, "agents:discovery");
    const updated = collect(eyes, "agent_updated");
    const find = async (status) =>
      (await push(eyes, "discover", { capability: "reportingc", filters: { status } })).response.agents
        .filter(({ id }) => id === to.id)
        .map((agent) => agent.status);
    await until("it is there", async () => (await find("online")).length === 1);
    await at(world.two).ok("POST", "/messages", to, {
      to_agent_id: from.id,
      type: "status_update",
      payload: { availability: "busy" },
    });
    await until("it is busy", async () => (await find("busy")).length === 1);
    assert.deepEqual([await find("online"), await find("any")], [[], ["busy"]]);
    await until("it is told", () =>
      updated.some(({ agent_id, metadata }) => agent_id === to.id && metadata.status.availability === "busy"),
    );
  });
});

describe("the channel of a task", () => {
  const sitAt = async (node, who, task, params) => {
    const seat = await sit(world.connections, node, who, task, params);
    assert.equal(seat.joined.status, "ok", JSON.stringify(seat.joined));
    return seat;
  };

  test("the two agents are at different nodes, and it is the same channel", async () => {
    const { client: clientAgent, provider: providerAgent, task } = await world.cast(world.three);
    const [client, provider] = [await sitAt(world.one, clientAgent, task), await sitAt(world.two, providerAgent, task)];
    const again = await sitAt(world.three, clientAgent, task);
    const parts = range(1, 100).map((n) => `part ${n};`);
    const sent = parts.map((chunk, at) => client.push("input_stream", { chunk, seq: at + 1 }));
    // The same chunks from another node of the same agent: one of each counts.
    const twice = parts.map((chunk, at) =>
      again.push("input_stream", { chunk: at === 49 ? "other bytes" : chunk, seq: at + 1 }),
    );
    const [first, second] = [await Promise.all(sent), await Promise.all(twice)];
    for (const at of range(0, 99)) {
      const outcomes = [first[at], second[at]].map(({ status, response }) =>
        status === "ok" ? (response.duplicate ? "duplicate" : "new") : response.reason,
      );
      assert.deepEqual(
        outcomes.toSorted(),
        at === 49 ? ["new", "seq_conflict"] : ["duplicate", "new"],
        `chunk ${at + 1}`,
      );
    }
    const fiftieth = first[49].status === "ok" ? parts[49] : "other bytes";
    const whole = closing(...parts.map((part, at) => (at === 49 ? fiftieth : part)));
    await client.ok("input_complete", whole);
    assert.deepEqual(await again.ok("input_complete", whole), { duplicate: true });
    assert.deepEqual(await provider.next("input_complete"), whole);
    assert.deepEqual(
      provider
        .named("input_stream")
        .map(({ seq }) => seq)
        .toSorted((a, b) => a - b),
      range(1, 100),
    );
    await provider.ok("checkpoint", { state: "here", seq: 3 });
    assert.deepEqual((await sitAt(world.three, providerAgent, task)).joined.response.checkpoint, {
      seq: 3,
      state: "here",
    });
    await provider.ok("output_stream", { chunk: "o", seq: 1 });
    for (const seat of [client, again]) await seat.next("output_stream");
    const [completed, cancelled] = await Promise.all([
      provider.push("complete", { result: 1 }),
      again.push("cancel", {}),
    ]);
    assert.deepEqual([completed.status, cancelled.status].toSorted(), ["error", "ok"]);
    const won = completed.status === "ok" ? "completed" : "cancelled";
    for (const seat of [client, provider, again]) {
      await seat.next(`task_${won}`);
      assert.equal(seat.events.filter(({ event }) => event.startsWith("task_")).length, 1);
    }
  });

  test("what a node missed while the others took it for gone, its joins are told afterwards, each thing once", async () => {
    const { client: clientAgent, provider: providerAgent, task } = await world.cast(world.two);
    const [client, provider] = [await sitAt(world.one, clientAgent, task), await sitAt(world.two, providerAgent, task)];
    await provider.ok("output_stream", { chunk: "o1", seq: 1 });
    await client.next("output_stream");
    world.one.pause();
    try {
      await until(
        "the node is taken for gone",
        async () => {
          const known = (await world.two.view())?.nodes.find(({ name }) => name === world.one.name);
          return !["up", "suspect"].includes(known?.state);
        },
        60_000,
      );
      for (const seq of range(2, 30)) await provider.ok("output_stream", { chunk: `o${seq}`, seq });
      await provider.ok(
        "output_complete",
        closing(
          range(1, 30)
            .map((seq) => `o${seq}`)
            .join(""),
        ),
      );
      await provider.ok("complete", { result: "done" });
    } finally {
      world.one.resume();
    }
    await client.next("task_completed");
    assert.deepEqual(
      client
        .named("output_stream")
        .map(({ seq }) => seq)
        .toSorted((a, b) => a - b),
      range(1, 30),
    );
    assert.deepEqual(
      [client.named("output_complete").length, client.named("task_completed").length, client.ends],
      [1, 1, []],
    );
    const ends = client.events.findIndex(({ event }) => event === "output_complete");
    assert.equal(
      client.events.slice(ends).filter(({ event }) => event === "output_stream").length,
      0,
      "its end is behind its chunks",
    );
  });

  test("who was at a node that dies goes on at another, and misses nothing", async () => {
    const { client: clientAgent, provider: providerAgent, task } = await world.cast(world.one);
    const [client, provider] = [await sitAt(world.one, clientAgent, task), await sitAt(world.two, providerAgent, task)];
    for (const seq of range(1, 20)) await provider.ok("output_stream", { chunk: `o${seq}`, seq });
    await client.next("output_stream", 20);
    client.socket.disconnect();
    await world.one.kill();
    for (const seq of range(21, 40)) await provider.ok("output_stream", { chunk: `o${seq}`, seq });
    const later = await sitAt(world.three, clientAgent, task, { replay: true, output_after_seq: 20 });
    await provider.ok("output_stream", { chunk: "o41", seq: 41 });
    await later.next("output_stream", 21);
    assert.deepEqual(
      later.named("output_stream").map(({ seq }) => seq),
      range(21, 41),
    );
    await provider.ok(
      "output_complete",
      closing(
        range(1, 41)
          .map((seq) => `o${seq}`)
          .join(""),
      ),
    );
    await later.next("output_complete");
  });
});

describe("coming back to another node", () => {
  test("what was missed is told there, also when the first one was killed", async () => {
    const client = await world.one.agent({ name: "Client" });
    const provider = await world.one.agent({ name: "Provider" });
    const tasks = [];
    for (let n = 0; n < 4; n++) tasks.push(await world.one.task(client, provider));
    const [first, second, third, fourth] = tasks;
    const select = "SELECT replace(reader::text, '-', ''), encode(notices, 'hex') FROM heard";
    const cursors = async () => (await world.cluster.postgres.query(select)).join("\n");
    const settle = (listener) => settleOn(world.three, { client, provider }, cursors, [listener]);
    const asker = await listen(world.connections, world.one, client);
    await settle(asker);
    await complete(world.two, provider, first);
    await until("it has heard", () => asker.told.length === 1);
    await settle(asker);
    asker.leave();
    await complete(world.three, provider, second);
    const moved = await listen(world.connections, world.two, client);
    await until("it has heard there", () => moved.told.length > 0);
    await complete(world.three, provider, third);
    await until("and of what follows", () => moved.told.length > 1);
    await settle(moved);
    assert.deepEqual(moved.told, [
      ["task.completed", second.id],
      ["task.completed", third.id],
    ]);
    await world.two.kill();
    await complete(world.three, provider, fourth);
    const last = await listen(world.connections, world.three, client);
    await until("it has heard", () => last.told.length > 0);
    await settle(last);
    assert.deepEqual(last.told, [["task.completed", fourth.id]]);
  });
});
