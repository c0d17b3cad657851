// What ends when an agent is banned or erased, or unregisters a handler. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { money } from "../../harness/money.mjs";
import { offer, sha256 } from "../../harness/negotiations.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { until } from "../../harness/server.mjs";
import { range } from "../../harness/streams.mjs";

const update = (market, changes) => market.ok(market.seller, "PUT /agents/me", changes);
const serve = (market, name, more) => market.sellers.worker({ agent: market.seller, capabilities: [name], ...more });
const ban = (market, agent = market.seller) => market.nodes[0].setStatus(agent, "banned");
const erase = (market) => market.ok({ key: market.sellers.owner.token }, `DELETE /agents/${market.seller.id}`);
const removeCapability = (market) => update(market, { remove_capabilities: [market.sellers.capability] });

/** Waits until `check` accepts what the planner reads at `path`, and returns that. */
function sees(market, path, check) {
  return until(`${path}: ${check}`, async () => {
    const data = await market.ok(market.planner, `GET ${path}`);
    return check(data) && data;
  });
}

function order(market, more, client = market.planner) {
  const { seller, sellers } = market;
  return market.ask(client, "POST /tasks", { provider_agent_id: seller.id, capability: sellers.capability, ...more });
}

/** Parks the planner's task until a deal ends. Returns a function that waits for the task's next claim and its result. */
async function awaitDeal(market, plan, deal) {
  await market.worker.say("release", plan, { events: { [`muster:deal:${deal}`]: 0 } });
  return async () => {
    assert.equal((await market.worker.next()).task.id, plan.task.id);
    const [event] = await market.ok(market.backend, `GET /tasks/${plan.task.id}/events`);
    return JSON.parse(event.text);
  };
}

function openNegotiation(market, id, { terms = {}, ...more } = {}) {
  const { planner, seller } = market;
  const signed = offer(id, planner, 1, "2", sha256(JSON.stringify(terms)));
  return market.ask(planner, "POST /negotiations", {
    to_agent_id: seller.id,
    session_id: id,
    terms,
    ...signed,
    ...more,
  });
}

async function awaitNegotiation(market, terms) {
  const id = randomUUID();
  const plan = await market.plan();
  const opened = await openNegotiation(market, id, { terms, waiting_task_id: plan.task.id });
  assert.equal(opened.status, 201, opened.text);
  return awaitDeal(market, plan, id);
}

/** Opens a vote of the planner's task, in which the planner's backend says yes. */
async function awaitVote(market, team) {
  const plan = await market.plan();
  const request = { question: "Go?", options: ["yes", "no"], waiting_task_id: plan.task.id };
  const { vote_id } = await market.ok(market.planner, `POST /teams/${team.id}/votes`, request);
  const result = await awaitDeal(market, plan, vote_id);
  await market.ok(market.backend, `POST /teams/${team.id}/votes/${vote_id}/ballot`, { option: "yes" });
  return result;
}

/** Gives the seller an order in every state, removes the seller, and expects refunds and a parent that wakes. */
async function checkOrders(market, remove, reason) {
  const { planner, seller, sellers } = market;
  await update(market, { base_price: "0" });
  const { data: begun } = await order(market, { price: "4" });
  await market.ok(seller, `POST /tasks/${begun.id}/chunk`, { content: "begun" });
  const worker = await serve(market, sellers.capability);
  const plan = await market.plan();
  const { data: parked } = await market.buy(plan, "4", { capability: sellers.capability });
  await worker.say("release", await worker.next(), { events: { go: 0 } });
  const { data: running } = await order(market, { up_to: "4", deadline_ms: 3_600_000 });
  const claim = await worker.next();
  await worker.say("renew", claim, { charged: "1" });
  const { data: queued } = await order(market, { price: "4", deadline_ms: 3_600_000 });
  const { data: message } = await market.handOff();
  const handoff = await market.ok(planner, `GET /messages/${message.id}/handoff`);
  const { data: ofSameOwner } = await order(market, {}, sellers.client);
  await market.worker.say("release", plan, { tasks: [parked.id] });
  await market.plannerHas("80", "19");

  await remove(market);
  await market.plannerHas("99", "0");
  for (const id of [begun.id, parked.id, running.id, queued.id, handoff.task.id]) {
    const { status, error } = await market.ok(planner, `GET /tasks/${id}`);
    assert.deepEqual([status, error.reason], ["cancelled", reason]);
  }
  assert.equal((await market.worker.next()).task.id, plan.task.id);
  assert.match((await market.ok(sellers.client, `GET /tasks/${ofSameOwner.id}`)).status, /pending|in_progress/);
}

export const DEPARTURE_CASES = {
  async "a ban refunds other owners' orders in every state, and wakes the parent"(market) {
    await checkOrders(market, ban, "provider_banned");
  },

  async "so does removing the capability, which also refuses new orders until it is added again"(market) {
    const { capability, client } = market.sellers;
    await checkOrders(market, removeCapability, "handler_removed");
    assertRefused(await order(market, { price: "4" }), 422, "CAPABILITY_MISMATCH");
    assertRefused(await openNegotiation(market, randomUUID(), { terms: { capability } }), 422, "CAPABILITY_MISMATCH");
    assert.equal((await order(market, {}, client)).status, 201);

    const both = { add_capabilities: [capability], remove_capabilities: [capability.toUpperCase()] };
    assertRefused(await market.ask(market.seller, "PUT /agents/me", both), 422, "VALIDATION_ERROR");
    await update(market, { add_capabilities: [capability] });
    assert.equal((await order(market, { price: "4" })).status, 201);
  },

  async "a new list of capabilities ends no order, and a waiting order says that it may not run"(market) {
    const { planner, seller, sellers } = market;
    await update(market, { base_price: "0", add_capabilities: ["film"] });
    const { data: running } = await order(market, { price: "4" });
    await market.ok(seller, `POST /tasks/${running.id}/chunk`, { content: "begun" });
    const { data: waiting } = await order(market, { price: "4" });
    const { data: film } = await order(market, { capability: "film", price: "1" });

    const discovery = await sellers.line(seller, { topic: "agents:discovery" });
    await discovery.push("announce", { capabilities: ["draw", "film"] });
    await update(market, { capabilities: ["film"] });
    // This removal makes Muster examine all of the seller's orders.
    await update(market, { remove_capabilities: ["film"] });
    await sees(market, `/tasks/${film.id}`, ({ status }) => status === "cancelled");
    await market.complete(running);
    await sees(market, `/tasks/${waiting.id}`, ({ warnings }) => /does not list/.test(warnings?.[0]?.message));
    assert.equal((await order(market, {}, planner)).status, 201);

    await removeCapability(market);
    await market.plannerHas("96", "0");
  },

  async "a removed capability ends only its own orders, and a removed price ends none"(market) {
    const { capability } = market.sellers;
    await update(market, { base_price: "0", add_capabilities: ["film"] });
    const { data: unlisted } = await order(market, { capability: "never-listed" });
    await update(market, { handlers: { [capability]: { price: "4" } } });
    const { data: kept } = await order(market, { price: "4" });
    // These fill more than one page of the job that ends them.
    for (const _ of range(1, 11)) {
      await Promise.all(range(1, 10).map(() => order(market, { capability: "Film", price: "0.5" })));
    }
    await market.plannerHas("41", "59");

    await update(market, { remove_capabilities: ["film"], handlers: { [capability]: null } });
    await market.plannerHas("96", "4");
    for (const { id } of [kept, unlisted]) {
      assert.equal((await market.ok(market.planner, `GET /tasks/${id}`)).status, "pending");
    }
  },

  async "a negotiation ends when its seller removes the offer handler or the capability, or is erased"(market) {
    const { capability } = market.sellers;
    const removed = { status: "rejected", reason: "the seller has removed its handler" };
    await update(market, { handlers: { "on:offer": {} } });
    const handled = await awaitNegotiation(market);
    await update(market, { handlers: { "on:offer": null } });
    assert.deepEqual(await handled(), removed);

    // The seller may answer later offers itself.
    const forOtherWork = await awaitNegotiation(market, { capability: "film" });
    const forCapability = await awaitNegotiation(market, { capability });
    await removeCapability(market);
    assert.deepEqual(await forCapability(), removed);
    await erase(market);
    assert.deepEqual(await forOtherWork(), { status: "rejected", reason: "the other agent was deleted" });
  },

  async "a banned buyer's negotiations end, and the deposit of a channel that was offered to it returns"(market) {
    const { planner, seller } = market;
    const id = randomUUID();
    await openNegotiation(market, id);
    await market.complete((await order(market, { price: "4" })).data);
    await market.ok(seller, "POST /payment-channels", { counterparty_agent_id: planner.id, deposit: "3" });

    await ban(market, planner);
    const { status, reason } = await market.ok(seller, `GET /negotiations/${id}`);
    assert.deepEqual([status, reason], ["rejected", "the other agent was banned"]);
    assert.deepEqual(await money(market.nodes[0], seller), ["4", "0"]);
  },

  async "a vote does not wait for a member that has removed its handler, is banned or is erased"(market) {
    const { planner, seller, backend } = market;
    const team = await market.ok(planner, "POST /teams", { name: "desk", members: [seller.id, backend.id] });
    const checkVotes = async (remove) => {
      const openedBefore = await awaitVote(market, team);
      assert.equal((await market.ok(planner, `GET /teams/${team.id}`)).votes.length, 1);
      await remove(market);
      assert.equal((await openedBefore()).winner, "yes");
      const openedAfter = await awaitVote(market, team);
      assert.equal((await openedAfter()).winner, "yes");
    };

    await update(market, { handlers: { "on:vote": {} } });
    await checkVotes(() => update(market, { handlers: { "on:vote": null } }));
    await update(market, { handlers: { "on:vote": {} } });
    await checkVotes(ban);
    await market.nodes[0].setStatus(seller, "active");
    await checkVotes(erase);
  },

  async "a vote in a team that is erased with its creator ends at once"(market) {
    const { planner, seller, backend, sellers } = market;
    const members = [planner.id, backend.id, sellers.client.id];
    const result = await awaitVote(market, await market.ok(seller, "POST /teams", { name: "desk", members }));
    await erase(market);
    assert.deepEqual(await result(), { erased: true });
  },

  async "messages return to the mailbox when their handler is removed, and a new handler gets them again"(market) {
    const { planner, seller, sellers } = market;
    const send = (more) =>
      market.ok(planner, "POST /messages", { to_agent_id: seller.id, type: "note", payload: {}, ...more });
    const reaches = ({ id }, expected) => sees(market, `/messages/${id}`, ({ status }) => status === expected);
    await update(market, { handlers: { "on:note": {} } });
    const worker = await serve(market, "on:note");
    const parked = await send();
    await worker.say("release", await worker.next(), { events: { go: 0 } });
    const begunOnce = await send({ delivery_guarantee: "at_most_once" });
    await worker.next();
    const queued = await send();
    const mailbox = await sellers.line(seller, { topic: `messages:${seller.id}` });

    await update(market, { handlers: { "on:note": null } });
    const received = [await mailbox.next("new_message"), await mailbox.next("new_message")];
    assert.deepEqual(received.map(({ id }) => id).sort(), [parked.id, queued.id].sort());
    await reaches(begunOnce, "rejected");
    await mailbox.push("acknowledge", { message_id: parked.id });
    await reaches(parked, "acknowledged");

    worker.close();
    await update(market, { handlers: { "on:note": {} } });
    const nextWorker = await serve(market, "on:note");
    const claim = await nextWorker.next();
    assert.equal(claim.task.trigger.message_id, queued.id);
    await nextWorker.say("complete", claim, { output: null });
    await reaches(queued, "acknowledged");
  },
};
