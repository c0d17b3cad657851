// How every library handles, sends and publishes messages. fleet-cases.mjs describes the instructions.

import assert from "node:assert/strict";
import { App } from "../../harness/realtime.mjs";
import { doing, parked, PLAN, resultOf, trying } from "./market.mjs";

const post = (from, to, type, payload) => from.ok("POST", "/messages", { to_agent_id: to.id, type, payload });

/** Waits until a message is acknowledged or rejected, and returns its status followed by any reason. */
async function verdictOf(sender, { id }) {
  const { status, reason } = await sender.sees(`/messages/${id}`, (sent) => !/queued|delivered/.test(sent.status));
  return reason ? `${status}: ${reason}` : status;
}

export const MESSAGE_CASES = {
  async "a handler's reply continues the chain of the message that it answers"(market) {
    const [sender, recipient] = await Promise.all([market.serving({ on: "pong" }), market.serving({ on: "ping" })]);
    const ping = await post(sender, recipient, "ping", doing(["send", sender.id, "pong", {}]));
    const replyId = await resultOf(recipient.client.task(ping.id));
    assert.equal((await sender.get(`/tasks/${replyId}`)).trigger.chain_depth, 1);
  },

  async "each message runs in one of two processes, in order, and its handler's end is the verdict"(market) {
    const [sender, recipient] = [await market.member(), await market.member()];
    const send = (...script) => post(sender, recipient, "job", doing(...script));
    const acknowledged = async (...messages) => {
      for (const message of messages) assert.equal(await verdictOf(sender, message), "acknowledged");
    };
    const handler = { on: "job", slots: 1 };
    const unhandled = await post(sender, recipient, "other", {});
    const waiting = await send(["receive", "go"]);
    const ordered = [await send(["note", 1]), await send(["note", 2])];
    const first = await recipient.worker(handler);
    ordered.push(await send(["note", 3]));
    await acknowledged(...ordered);
    await market.noted(ordered[2], 3);
    assert.deepEqual(market.notes(...ordered), [1, 2, 3]);
    assert.equal((await sender.get(`/messages/${waiting.id}`)).status, "delivered");
    // A message and its handler's task have the same id.
    await recipient.client.task(waiting.id).notify("go");
    await acknowledged(waiting);

    await recipient.worker(handler);
    const long = () => send(["step", "once", [["note", "step"]]], ["note", "busy"], ["gate", "finish"]);
    const both = [await long(), await long()];
    for (const message of both) await market.noted(message, "busy");
    await first.kill();
    await market.openGate("finish");
    await acknowledged(...both);
    const last = await send(["facts"], ["note", "last"], ["fatal", "out of stock"]);
    assert.equal(await verdictOf(sender, last), "rejected: out of stock");
    await market.noted(last, "last");
    assert.deepEqual(both.map((message) => market.notes(message).join()).sort(), ["step,busy", "step,busy,busy"]);
    const [facts] = market.notes(last);
    assert.deepEqual([facts.sender, facts.message_id], [sender.id, last.id]);
    assert.equal((await sender.get(`/messages/${unhandled.id}`)).status, "queued");
  },

  async "a replay does not send or publish again, and a client's key stores one message"(market) {
    const [sender, recipient] = await Promise.all([market.serving(PLAN), market.member({ capabilities: ["file"] })]);
    const [unbound, unknown] = await sender.run(
      trying(["publish", "live/a", 0]),
      trying(["send", "did:test:nobody", "note", {}]),
    );
    assert.match(unbound.error, /\bapp/);
    assert.ok(unknown.error);

    const app = await App.make(market.server, { owner: sender.owner });
    await app.owned("PATCH", "", { agents: [sender.id] });
    await app.namespace("kept/", { history_messages: 10 });
    const peer = await app.peer("page");
    market.t.after(() => peer.close());
    for (const channel of ["live/a", "kept/a"]) await peer.join(channel);
    const task = await sender.submit([
      "list",
      ["send", recipient.id, "note", { n: 1 }],
      ["send", recipient.id, "note", { n: 1 }],
      ["send", ["discover", "file", {}], "memo", "héllo"],
      ["publish", "live/a", { n: 1 }],
      ["publish", "kept/a", { n: 2 }],
      ["receive", "go"],
      ["publish", "kept/a", { n: 3 }],
    ]);
    await parked(task);
    await task.notify("go");
    const ids = await resultOf(task);
    for (const n of [1, 2, 3]) assert.deepEqual((await peer.next("message")).data, { n });
    const stored = async (type) =>
      Object.fromEntries((await recipient.get(`/messages?type=${type}`)).map(({ id, payload }) => [id, payload]));
    assert.notEqual(ids[0], ids[1]);
    assert.deepEqual(await stored("note"), { [ids[0]]: { n: 1 }, [ids[1]]: { n: 1 } });
    assert.deepEqual(await stored("memo"), { [ids[2]]: { text: "héllo" } });

    const keyed = ["send", recipient.did, "bill", { n: 7 }, "bill-7"];
    const [one, repeated, other] = await sender.commands(keyed, keyed, ["send", recipient.id, "bill", "plain"]);
    assert.equal(repeated, one);
    assert.deepEqual(await stored("bill"), { [one]: { n: 7 }, [other]: { text: "plain" } });
  },

  async "only a handler that opts in accepts a handoff, and only at its price"(market) {
    const sender = await market.member({ funds: "5" });
    const recipient = await market.serving({ task: "cover", price: "2", handoffs: true }, { task: "private" });
    const handOff = (capability, price) =>
      post(sender, recipient, "task_handoff", { task: { capability, input: doing(["facts"]) }, price });
    const ignored = await handOff("private");
    await assert.rejects(handOff("cover", "1"), /invalid_amount/i);
    const { task } = await sender.get(`/messages/${(await handOff("cover", "2")).id}/handoff`);
    const { client, price } = await resultOf(sender.client.task(task.id));
    assert.deepEqual([client, price, await recipient.money()], [sender.id, "2", ["22", "0"]]);
    const unanswered = await sender.get(`/messages/${ignored.id}/handoff`);
    assert.deepEqual([unanswered.accepted_at, unanswered.task.status], [null, "pending"]);
  },
};
