// Declared handlers, charges, and tasks that wait for a negotiation or a vote. Each case gets a new `Market`.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { money } from "../../harness/money.mjs";
import { offer } from "../../harness/negotiations.mjs";
import { assertRefused } from "../../harness/rest.mjs";
import { until } from "../../harness/server.mjs";
import { range } from "../../harness/streams.mjs";

const declare = (market, handlers) => market.ok(market.seller, "PUT /agents/me", { handlers });
const serve = (market, name, more) => market.sellers.worker({ agent: market.seller, capabilities: [name], ...more });
const mail = ({ seller }, type, payload = {}) => ({ to_agent_id: seller.id, type, payload });
const send = (market, ...message) => market.ok(market.planner, "POST /messages", mail(market, ...message));

const park = (market, claim, deal) => market.worker.say("release", claim, { events: { [`muster:deal:${deal}`]: 0 } });

async function eventOf(market, { task }) {
  const [event] = await until("an event", async () => {
    const events = await market.ok(market.backend, `GET /tasks/${task.id}/events`);
    return events.length > 0 && events;
  });
  return JSON.parse(event.text);
}

const warningsOf = async (market, { task }) =>
  (await market.ok(market.backend, `GET /tasks/${task.id}`)).warnings ?? [];

export const HANDLER_CASES = {
  async "a task is warned if it sends a type for which an agent with message handlers has none"(market) {
    const plan = await market.plan();
    const sendFromTask = (type) =>
      market.ok(market.planner, "POST /messages", { ...mail(market, type), sending_task_id: plan.task.id });

    await sendFromTask("early");
    await declare(market, { "on:note": {} });
    await sendFromTask("note");
    // Another node may need a moment to learn of the handler.
    const [warning, ...others] = await until("a warning", async () => {
      await sendFromTask("ntoe");
      const warnings = await warningsOf(market, plan);
      return warnings.length > 0 && warnings;
    });
    assert.deepEqual([warning.code, warning.message.includes("'ntoe'"), others], ["message_unhandled", true, []]);
  },

  async "a vote is incomplete without a member whose handler has failed"(market) {
    const { planner, seller } = market;
    await declare(market, { "on:vote": {} });
    const team = await market.ok(planner, "POST /teams", { name: "desk", members: [seller.id] });
    const [plan, voter] = [await market.plan(), await serve(market, "on:vote")];
    const request = { question: "Go?", options: ["yes", "no"], waiting_task_id: plan.task.id };
    await market.ok(planner, `POST /teams/${team.id}/votes`, request);

    await voter.say("fail", await voter.next(), { error: { type: "Oops", message: "no" }, retry: false });
    const { winner, missing_ballots, incomplete } = await eventOf(market, plan);
    assert.deepEqual([winner, missing_ballots], [null, 1]);
    assert.match(incomplete, /could have changed/);
  },

  async "a vote that times out without a deciding ballot has a winner only if its quorum is met"(market) {
    const { planner, seller } = market;
    const team = await market.ok(planner, "POST /teams", { name: "desk", members: [seller.id] });
    async function outcome(quorum) {
      const plan = await market.plan();
      const request = { question: "Go?", options: ["yes", "no"], period_s: 2, quorum, waiting_task_id: plan.task.id };
      const { vote_id } = await market.ok(planner, `POST /teams/${team.id}/votes`, request);
      await market.ok(planner, `POST /teams/${team.id}/votes/${vote_id}/ballot`, { option: "yes" });
      const { winner, missing_ballots, incomplete } = await eventOf(market, plan);
      await market.worker.say("complete", plan, { output: null });
      return [winner, missing_ballots, incomplete !== undefined];
    }

    assert.deepEqual(await outcome(undefined), [null, 1, true]);
    assert.deepEqual(await outcome(1), ["yes", 1, false]);
  },

  async "a handler gets the backlog and later messages once and in order, and sockets get the other types"(market) {
    const { planner, seller, sellers } = market;
    await market.ok(planner, "POST /messages/batch", {
      messages: range(1, 105).map((n) => mail(market, "note", { n })),
    });
    const later = async () => {
      for (const n of range(106, 115)) await send(market, "note", { n });
    };
    await Promise.all([later(), declare(market, { "on:note": {}, "on:vote": {} })]);
    const mailbox = await sellers.line(seller, { topic: `messages:${seller.id}` });
    const seen = [];
    const does = (claim, line) => seen.push(claim.task.input.n) && line.say("complete", claim, { output: null });
    await serve(market, "on:note", { slots: 20, does });
    await until("all are handled", () => seen.length >= 115, 30_000);
    assert.deepEqual(seen, range(1, 115));
    await send(market, "vote");
    assert.equal((await mailbox.next("new_message")).type, "vote");
  },

  async "a handler's end settles its message, a parked one blocks nothing, and the sender has no say in it"(market) {
    const { planner, seller, buyers } = market;
    await declare(market, { "on:note": {} });
    const receipts = await buyers.line(planner, { topic: `messages:${planner.id}` });
    const worker = await serve(market, "on:note");
    const [first, second] = [await send(market, "note"), await send(market, "note")];
    const parked = await worker.next();
    assert.deepEqual([parked.task.trigger.from_agent_id, parked.task.trigger.message_id], [planner.id, first.id]);
    await worker.say("release", parked, { events: { go: 0 } });
    await worker.say("fail", await worker.next(), { error: "not today", retry: false });
    const rejection = { id: second.id, status: "rejected", reason: "not today", retry_count: 0 };
    assert.deepEqual(await receipts.next("message_status"), rejection);
    assert.equal((await market.ask(planner, `GET /tasks/${parked.task.id}`)).status, 404);
    const forged = await market.ask(planner, "POST /tasks", { provider_agent_id: seller.id, capability: "on:note" });
    assertRefused(forged, 422, "VALIDATION_ERROR", { field: "capability" });
    const statusOf = async ({ id }) => (await market.ok(planner, `GET /messages/${id}`)).status;
    assert.deepEqual([await statusOf(first), await statusOf(second)], ["delivered", "rejected"]);
    await market.ok(seller, `POST /tasks/${parked.task.id}/events`, { name: "go" });
    await worker.say("complete", await worker.next(), { output: null });
    await market.ok(seller, `POST /tasks/${second.id}/retry`);
    await worker.say("complete", await worker.next(), { output: null });
    assert.deepEqual([await statusOf(first), await statusOf(second)], ["acknowledged", "acknowledged"]);
  },

  async "a priced handler takes only work that is in escrow, and accepts handoffs if it has opted in"(market) {
    const { capability } = market.sellers;
    assert.equal((await declare(market, { [capability]: { price: "5", handoffs: true } })).base_price, "5");
    const plan = await market.plan();
    for (const cheap of [market.buy(plan, "4"), market.buy(plan, null, { up_to: "9" }), market.handOff()])
      assertRefused(await cheap, 422, "INVALID_AMOUNT");
    const unfunded = await market.ask(market.backend, "POST /tasks", {
      provider_agent_id: market.seller.id,
      price: "5",
    });
    assertRefused(unfunded, 422, "INSUFFICIENT_BALANCE");
    const forAnybody = { capability, audience: "anybody", price: "5" };
    assertRefused(await market.ask(market.backend, "POST /tasks", forAnybody), 422, "INSUFFICIENT_BALANCE");
    const worker = await serve(market, capability);
    for (const parent_task_id of [undefined, plan.task.id]) {
      const { data: sent } = await market.handOff({ price: "5", context: { why: "tired" }, parent_task_id });
      const claim = await worker.next();
      assert.deepEqual(claim.task.metadata, { handoff_id: sent.id, context: { why: "tired" }, context_omitted: false });
      assert.equal((await market.ok(market.planner, `GET /messages/${sent.id}`)).status, "acknowledged");
      await worker.say("complete", claim, { output: null });
    }
    await market.plannerHas("90", "0");
    assert.equal((await declare(market, { [capability]: null })).base_price, "4");
  },

  async "a discount that names no capability does not buy one that gets a price later"(market) {
    await declare(market, { write: { price: "4" } });
    const [plan, { data: agreement }] = [await market.plan(), await market.agree("3")];
    await declare(market, { film: { price: "90" } });
    const buy = (capability) => market.buy(plan, null, { agreement_id: agreement.id, capability });
    assertRefused(await buy("film"), 422, "VALIDATION_ERROR", { field: "agreement_id" });
    await declare(market, { film: null });
    assert.equal((await buy("write")).data.price, "3");
  },

  async "a charge is paid once, any ending refunds the rest, and a retry gets what is left"(market) {
    await market.ok(market.seller, "PUT /agents/me", { base_price: "0", handlers: { other: { price: "9" } } });
    const [plan, worker] = [
      await market.plan({ budget: { "@paid": 4 } }),
      await serve(market, market.sellers.capability),
    ];
    const { data: child } = await market.buy(plan, null, { up_to: "3" });
    assertRefused(await market.buy(plan, null, { up_to: "2" }), 409, "BUDGET_SPENT");
    const claim = await worker.next();
    for (const charged of ["0.5", "1", "1", "0.5"]) await worker.say("renew", claim, { charged });
    assert.equal((await worker.say("renew", claim, { charged: "3.1" })).reason, "invalid_amount");
    assert.equal((await worker.say("renew", { ...claim, attempt: 2 }, { charged: "2" })).reason, "claim_lost");
    await market.plannerHas("97", "2");
    const cancelled = await market.cancel(child);
    assert.deepEqual([cancelled.price, cancelled.up_to, cancelled.charged], [null, "3", "1"]);
    assert.deepEqual(await market.used(plan), { "@paid": "1" });
    await market.ok(market.planner, `POST /tasks/${child.id}/retry`);
    const retry = await worker.next();
    assert.deepEqual([retry.task.up_to, retry.task.charged], ["2", "0"]);
    await worker.say("renew", retry, { charged: "2" });
    await worker.say("complete", retry, { output: null });
    await market.plannerHas("97", "0");
    assert.deepEqual(await money(market.nodes[0], market.seller), ["3", "0"]);
    assert.deepEqual(await market.used(plan), { "@paid": "3" });
  },

  async "an offer starts the seller's handler, its answer wakes the buyer's task, and that task's end rejects"(market) {
    const { planner, seller } = market;
    await declare(market, { "on:offer": {} });
    const [id, plan] = [randomUUID(), await market.plan()];
    const opening = {
      to_agent_id: seller.id,
      session_id: id,
      waiting_task_id: plan.task.id,
      ...offer(id, planner, 1, "2"),
    };
    await Promise.all([1, 2].map(() => market.ok(planner, "POST /negotiations", opening)));
    const intruder = { to_agent_id: planner.id, amount: "0", waiting_task_id: plan.task.id };
    assert.equal((await market.ask(seller, "POST /negotiations", intruder)).status, 404);
    await park(market, plan, id);
    assert.deepEqual(
      (await market.ok(seller, "GET /tasks")).map(({ capability }) => capability),
      ["on:offer"],
    );
    const { task } = await (await serve(market, "on:offer")).next();
    assert.deepEqual([task.input.negotiation_id, task.input.amount, task.input.round], [id, "2", 1]);
    const counter = (who, number, amount) =>
      market.ask(who, `POST /negotiations/${id}/counter`, { ...offer(id, who, number, amount), after_round: 1 });
    assert.equal((await counter(seller, 1, "4")).status, 200);
    assert.equal((await counter(planner, 2, "3")).error.details.reason, "amount_mismatch");
    assert.equal((await market.worker.next()).attempt, 2);
    await market.cancel(plan.task, market.backend);
    const reason = () => market.ok(seller, `GET /negotiations/${id}`).then((shown) => shown.reason);
    assert.equal(await until("the negotiation has ended", reason), "its task has ended");
  },

  async "a failed offer handler rejects its negotiation, unless a newer offer is waiting"(market) {
    const { planner, seller } = market;
    await declare(market, { "on:offer": {} });
    const worker = await serve(market, "on:offer", { slots: 3 });
    const claims = [];
    async function open() {
      const id = randomUUID();
      await market.ok(planner, "POST /negotiations", {
        to_agent_id: seller.id,
        session_id: id,
        ...offer(id, planner, 1, "1"),
      });
      claims.push(await worker.next());
      return id;
    }
    const [outdated, abandoned] = [await open(), await open()];
    await market.ok(planner, `POST /negotiations/${outdated}/counter`, offer(outdated, planner, 2, "2"));

    for (const claim of claims) await worker.say("fail", claim, { error: "a secret", retry: false });
    const read = (id) => market.ok(planner, `GET /negotiations/${id}`);
    const reason = await until("the negotiation has ended", async () => (await read(abandoned)).reason);
    assert.deepEqual([reason, (await read(outdated)).status], ["the seller's offer handler has failed", "open"]);
  },

  async "a negotiation's timeout can only shorten its life"(market) {
    const open = (timeout_ms) =>
      market.ask(market.planner, "POST /negotiations", { to_agent_id: market.seller.id, amount: 3 * 0.1, timeout_ms });
    for (const [timeoutMs, lifeMs] of [
      [5_000, 5_000],
      [2 ** 53, 1_800_000],
    ]) {
      const { created_at, expires_at, offers } = (await open(timeoutMs)).data;
      assert.deepEqual([Date.parse(expires_at) - Date.parse(created_at), offers[0].amount], [lifeMs, "0.3"]);
    }
    assertRefused(await open(0), 422, "VALIDATION_ERROR", { field: "timeout_ms" });
  },

  async "erasing an end user rejects the negotiations that their tasks were waiting for"(market) {
    const { planner, seller, backend } = market;
    const ids = range(1, 10).map(() => randomUUID());
    const plan = await market.plan({ external_client: "ada" });
    for (const id of ids) {
      const opening = { to_agent_id: seller.id, session_id: id, waiting_task_id: plan.task.id };
      await market.ok(planner, "POST /negotiations", { ...opening, ...offer(id, planner, 1, "2") });
    }

    await market.ok(backend, "DELETE /external-clients/ada");
    for (const id of ids) {
      const reason = () => market.ok(seller, `GET /negotiations/${id}`).then((shown) => shown.reason);
      assert.equal(await until("the negotiation has ended", reason), "its task has ended");
    }
  },

  async "a block stops the offer tasks of a negotiation that is already open"(market) {
    const [id, { planner, seller }] = [randomUUID(), market];
    await declare(market, { "on:offer": {} });
    const opening = { to_agent_id: seller.id, session_id: id, ...offer(id, planner, 1, "1") };
    await market.ok(planner, "POST /negotiations", opening);
    await market.ok(planner, `POST /negotiations/${id}/counter`, offer(id, planner, 2, "2"));
    await market.ok(seller, "POST /blocks", { agent_id: planner.id });
    await market.ok(planner, `POST /negotiations/${id}/counter`, offer(id, planner, 3, "3"));
    assert.equal((await market.ok(seller, "GET /tasks")).length, 2);
  },

  async "a paid task that the agent has begun continues after a rise of its price or base price"(market) {
    const { planner, seller, sellers } = market;
    const { capability } = sellers;
    const { id } = await market.ok(planner, "POST /tasks", { capability, audience: "anybody", price: "4" });
    const claimed = async () => (await market.ok(seller, "POST /tasks/claim")).map(({ task }) => task.id);
    assert.deepEqual(await claimed(), [id]);
    await declare(market, { [capability]: { price: "5" } });
    await market.ok(seller, `POST /tasks/${id}/release`, { attempt: 1, delay_ms: 0 });
    await until("the seller continues", async () => (await claimed()).includes(id));
    await market.ok(seller, "PUT /agents/me", { default_price: "5", handlers: { [capability]: null } });
    await market.ok(seller, `POST /tasks/${id}/release`, { attempt: 2, delay_ms: 0 });
    await until("the seller continues again", async () => (await claimed()).includes(id));
  },

  async "the longest message type can have a handler"(market) {
    const type = "t".repeat(64);
    await declare(market, { [`on:${type}`]: {} });
    const worker = await serve(market, `on:${type}`);
    const { id } = await send(market, type);
    assert.equal((await worker.next()).task.id, id);
  },

  async "a worker's `min_price` also holds for another owner's addressed task"(market) {
    const { planner, seller, sellers } = market;
    await market.ok(seller, "PUT /agents/me", { base_price: "0" });
    const worker = await serve(market, sellers.capability, { min_price: "7.5" });
    const order = (price) =>
      market.ok(planner, "POST /tasks", { provider_agent_id: seller.id, capability: sellers.capability, price });
    const [cheap, fair] = [await order("1"), await order("7.5")];

    assert.equal((await worker.next()).task.id, fair.id);
    const warningOf = async () => (await market.ok(planner, `GET /tasks/${cheap.id}`)).warnings?.[0];
    assert.equal((await until("the buyer learns why it waits", warningOf)).code, "no_worker_price");
  },

  async "a task's vote closes with the last ballot, or without a winner when the task ends"(market) {
    const { planner, seller, backend } = market;
    await declare(market, { "on:vote": {} });
    const team = await market.ok(planner, "POST /teams", { name: "desk", members: [seller.id, backend.id] });
    const voter = await serve(market, "on:vote", { slots: 2 });
    const cast = (who, vote) => market.ok(who, `POST /teams/${team.id}/votes/${vote}/ballot`, { option: "yes" });
    const open = async () => {
      const plan = await market.plan();
      const request = { question: "Go?", options: ["yes", "no"], key: plan.task.id, waiting_task_id: plan.task.id };
      const [{ vote_id }] = await Promise.all(
        [1, 2].map(() => market.ok(planner, `POST /teams/${team.id}/votes`, request)),
      );
      await park(market, plan, vote_id);
      assert.equal((await voter.next()).task.input.vote_id, vote_id);
      await cast(seller, vote_id);
      return [plan, vote_id];
    };
    const [plan, vote] = await open();
    const forged = await market.ask(backend, `POST /tasks/${plan.task.id}/events`, { name: `muster:deal:${vote}` });
    assertRefused(forged, 422, "VALIDATION_ERROR", { field: "name" });
    const misspelt = await market.ask(backend, `POST /teams/${team.id}/votes/${vote}/ballot`, { opton: "yes" });
    assertRefused(misspelt, 422, "VALIDATION_ERROR");
    await cast(backend, vote);
    const result = await eventOf(market, await market.worker.next());
    assert.deepEqual([result.winner, result.ballots], ["yes", 2]);

    const [cancelled] = await open();
    await market.cancel(cancelled.task, backend);
    const { winner, withdrawn } = await eventOf(market, cancelled);
    assert.deepEqual([winner, withdrawn, (await market.ok(seller, `GET /teams/${team.id}`)).votes], [null, true, []]);
  },
};
