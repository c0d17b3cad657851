// The MCP tools for messages between agents, and for tasks that pay by use or by an agreement.

import assert from "node:assert/strict";
import { test } from "node:test";
import { list } from "../harness/admin.mjs";
import { modern, onMcpNode, said } from "../harness/mcp.mjs";
import { join } from "../harness/phoenix.mjs";
import { until } from "../harness/server.mjs";
import { Market } from "../money/lib/market.mjs";
import { CLIENTS, connect } from "./lib/clients.mjs";

onMcpNode("messages and prices over MCP", [], (world) => {
  const call = async (who, name, args) =>
    said((await modern(world.server, who, "tools/call", { name, arguments: args })).message);
  const pair = () => Promise.all([world.server.agent(), world.server.agent()]);
  const note = (to, more) => ({ to_agent_id: to.id, type: "note", payload: { text: "hello" }, ...more });
  const mailOf = async (who, more) =>
    (await call(who, "wait_messages", { wait_seconds: 0, ...more })).messages.map(({ id }) => id);
  const isWaiting = async ({ id }) =>
    (await list(world.server, world.operator, "connections", { agent_id: id })).some(
      ({ protocol }) => protocol === "messages",
    );
  const waits = (agent) => until("the call waits", () => isWaiting(agent));

  for (const name of Object.keys(CLIENTS)) {
    test(`${name} is woken by a message, and acknowledges it`, async () => {
      const [sender, recipient] = await pair();
      const client = await connect(world, name, recipient);
      const waiting = client.call("wait_messages", {});
      await waits(recipient);
      const sent = await call(sender, "send_message", note(recipient));
      const [{ id, type, payload, from_agent_id }] = (await waiting).messages;
      assert.deepEqual([id, type, payload, from_agent_id], [sent.id, "note", { text: "hello" }, sender.id]);
      assert.equal((await client.call("acknowledge_message", { message_id: id })).status, "acknowledged");
      assert.deepEqual((await client.call("wait_messages", { wait_seconds: 0.05 })).messages, []);
    });
  }

  test("messages come in order, again and again, until their recipient settles them", async () => {
    const [sender, recipient] = await pair();
    const send = async (more) => (await call(sender, "send_message", note(recipient, more))).id;
    const [first, second] = [await send({ dedup_key: "a" }), await send()];
    assert.equal(await send({ dedup_key: "a" }), first);
    const once = await send({ delivery_guarantee: "at_most_once" });
    assert.deepEqual(await mailOf(recipient, { limit: 1 }), [first]);
    assert.deepEqual(await mailOf(recipient), [first, second, once]);
    assert.equal((await call(sender, "acknowledge_message", { message_id: first })).reason, "not_found");
    // These are more deliveries than a socket gets before a message is a dead letter.
    for (let n = 0; n < 7; n++) assert.deepEqual(await mailOf(recipient), [first, second]);
    await call(recipient, "reject_message", { message_id: first, reason: "not today" });
    const { status, reason } = await world.ok("GET", `/messages/${first}`, sender);
    assert.deepEqual([status, reason], ["rejected", "not today"]);
    assert.deepEqual(await mailOf(recipient), [second]);
  });

  test("a call that was cut off takes nothing from the mailbox", async () => {
    const [sender, recipient] = await pair();
    const client = await connect(world, "the 2.x client in auto mode", recipient);
    const cutOff = assert.rejects(client.call("wait_messages", {}));
    await waits(recipient);
    await client.client.close();
    await cutOff;
    const { id } = await call(sender, "send_message", note(recipient));
    await until("the wait has ended", async () => !(await isWaiting(recipient)));
    assert.deepEqual(await mailOf(recipient), [id]);
  });

  test("a socket shares the mailbox, and a handler keeps its own type", async () => {
    const [sender, recipient] = await pair();
    await world.ok("PUT", "/agents/me", recipient, { handlers: { "on:order": {} } });
    const socket = await world.connections.socket(world.server, "/socket", recipient.key);
    const [channel, pushed] = [socket.channel(`messages:${recipient.id}`, {}), []];
    channel.on("new_message", ({ id }) => pushed.push(id));
    await join(channel);
    await call(sender, "send_message", note(recipient, { type: "order" }));
    assert.deepEqual(await mailOf(recipient), []);
    const { id } = await call(sender, "send_message", note(recipient));
    await until("the socket has it", () => pushed.includes(id));
    assert.deepEqual(await mailOf(recipient), [id]);
  });

  test("a key that only reads takes no messages, and revoking a key ends its wait", async () => {
    const agent = await world.server.agent();
    const issue = (body) => world.ok("POST", `/agents/${agent.id}/credentials`, agent, body);
    const reader = { key: (await issue({ scopes: ["connect", "read"] })).api_key };
    for (const tool of ["send_message", "wait_messages", "acknowledge_message", "reject_message"])
      assert.equal((await call(reader, tool, {})).reason, "forbidden", tool);
    const issued = await issue({});
    const waiting = modern(world.server, { key: issued.api_key }, "tools/call", { name: "wait_messages" });
    await waits(agent);
    await world.ok("DELETE", `/agents/${agent.id}/credentials/${issued.credential.id}`, agent);
    await until("the wait has ended", async () => !(await isWaiting(agent)));
    const sent = await call(
      await world.server.agent(),
      "send_message",
      note(agent, { delivery_guarantee: "at_most_once" }),
    );
    // The revocation also closes the response, which may happen before the tool has answered.
    const { message } = await waiting;
    if (message) assert.equal(said(message).reason, "unauthenticated");
    assert.deepEqual(await mailOf(agent), [sent.id]);
  });

  test("submit_task holds an agreed price, or a maximum", async () => {
    const market = await Market.open([world.server], world.closers);
    const { planner, seller, sellers } = market;
    const agreement_id = (await market.agree("2.5")).data.id;
    const submit = (more) => call(planner, "submit_task", { capability: sellers.capability, ...more });
    const agreed = await submit({ agreement_id });
    assert.deepEqual([agreed.price, agreed.provider_agent_id], ["2.5", seller.id]);
    await market.ok(seller, "PUT /agents/me", { handlers: { [sellers.capability]: { metered: true } } });
    assert.equal((await submit({ provider_agent_id: seller.id, up_to: "3" })).up_to, "3");
    await market.plannerHas("94.5", "5.5");
  });
});
