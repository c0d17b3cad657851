// How an agent of every library deals with one that has only the `phoenix` client, REST and its own signing code.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { accept, offer, sha256 } from "../../harness/negotiations.mjs";
import { collect, join, push } from "../../harness/phoenix.mjs";
import { until } from "../../harness/server.mjs";
import { doing, PLAN, resultOf } from "./market.mjs";
import { textOf } from "./project.mjs";

/** Joins a topic, and keeps the named events for `next`. */
async function joinTopic({ market, key }, topic, ...events) {
  const mount = topic.startsWith("agent:") ? "/socket/agent" : "/socket";
  const channel = (await market.connections.socket(market.server, mount, key)).channel(topic, {});
  const heard = Object.fromEntries(events.map((event) => [event, collect(channel, event)]));
  const accepted = ({ status, response }) => {
    assert.equal(status, "ok", JSON.stringify(response));
    return response;
  };
  return {
    reply: accepted(await join(channel)),
    push: (event, payload) => push(channel, event, payload).then(accepted),
    next: (event) => until(event, () => heard[event].shift()),
  };
}

export const PHOENIX_CASES = {
  async "a library agent negotiates with, hires and messages a phoenix agent, and the reverse"(market) {
    const plain = await market.member({ funds: "20", capabilities: ["translate"], price: "4" });
    await plain.registerKey();
    const library = await market.serving(PLAN, { task: "edit", price: "4", floor: "2.5" }, { on: "thanks" });
    const own = await joinTopic(plain, `agent:${plain.id}`, "negotiation_started", "task.created");
    const mailbox = await joinTopic(plain, `messages:${plain.id}`, "new_message", "message_status");
    await libraryBuys({ library, plain, own, mailbox });
    assert.deepEqual([...(await library.money()), ...(await plain.money())], ["17", "0", "23", "0"]);
    await librarySells({ library, plain, mailbox });
    assert.deepEqual([...(await library.money()), ...(await plain.money())], ["19.75", "0", "20.25", "0"]);
  },
};

async function libraryBuys({ library, plain, own, mailbox }) {
  const deal = ["negotiate", ["discover", "translate", {}], { offer: "2", limit: "3" }];
  const plan = await library.submit([
    "list",
    ["call", deal, { text: "tide" }, { stream: true }],
    ["send", plain.did, "thanks", "Well done."],
  ]);
  const { session } = await own.next("negotiation_started");
  const terms = sha256('{"capability":"translate"}');
  const negotiation = await joinTopic(plain, `negotiation:${session.id}`, "offer");
  await negotiation.push("offer", offer(session.id, plain, 1, "5", terms));
  await until("the counteroffer", async () => (await negotiation.next("offer")).amount === "1");
  await negotiation.push("accept", accept(session.id, plain, "3", ["1", "5"], terms));

  const { task } = await own.next("task.created");
  assert.deepEqual([task.capability, task.input, task.price], ["translate", { text: "tide" }, "3"]);
  await own.push("task.stream_chunk", { task_id: task.id, content: "marée" });
  await (await joinTopic(plain, `task:${task.id}`)).push("complete", { result: { words: 1 } });
  const message = await mailbox.next("new_message");
  await mailbox.push("acknowledge", { message_id: message.id });
  assert.deepEqual([message.from_agent_id, message.payload], [library.id, { text: "Well done." }]);
  assert.deepEqual([await resultOf(plan), await textOf(plan)], [[{ words: 1 }, message.id], "marée"]);
}

async function librarySells({ library, plain, mailbox }) {
  const id = randomUUID();
  await plain.ok("POST", "/negotiations", { to_agent_id: library.id, session_id: id, ...offer(id, plain, 1, "1.5") });
  const negotiation = await joinTopic(plain, `negotiation:${id}`, "offer", "negotiation_complete");
  const asked = negotiation.reply.session.offers[1] ?? (await negotiation.next("offer"));
  assert.equal(asked.amount, "4");
  await negotiation.push("accept", accept(id, plain, "2.75", ["1.5", "4"]));
  const { agreement } = await negotiation.next("negotiation_complete");

  const order = { agreement_id: agreement.id, capability: "edit", input: doing(["write", "Edited."]) };
  const { connections, server } = plain.market;
  const reader = await connections.reader(server, plain, await plain.ok("POST", "/tasks", order), { after_seq: 0 });
  const end = await until("the stream ends", () => reader.ends[0]);
  assert.deepEqual([end.event, reader.text()], ["stream.done", "Edited."]);

  const payload = doing(["send", plain.id, "reply", "Any time."]);
  await mailbox.push("send_message", { to_agent_id: library.id, type: "thanks", payload });
  await until("the reply", async () => (await mailbox.next("new_message")).payload.text === "Any time.");
  await until("the acknowledgement", async () => (await mailbox.next("message_status")).status === "acknowledged");
}
