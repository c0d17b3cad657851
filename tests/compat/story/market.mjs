// Deals, team votes, charges and message handlers, which each library of a release begins and today's library finishes.
//
// The handlers are scripts, whose instructions tests/libraries/lib/fleet-cases.mjs describes.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { assertSound, credit, money } from "../../harness/money.mjs";
import { until } from "../../harness/server.mjs";
import { clockAt, timeOf } from "../clock.mjs";
import { Parties, identity } from "./parties.mjs";
import { LANGUAGES, fleetWorker, notesOfWorker } from "./workers.mjs";

/** With one slot, a handler parks at every wait. */
const HANDLERS = {
  buyer: [{ task: "plan", slots: 1 }],
  seller: [
    { task: "write", price: "4", floor: "2.50", slots: 1 },
    { task: "draw", slots: 1 },
    { on: "job", slots: 1 },
    { on: "vote", slots: 1, script: [["value", "yes"]] },
  ],
};
const WAIT = ["receive", "go"];
const VOTE_SECONDS = 3_600;

const doing = (...script) => ({ script });
const notingStep = (note) => ["step", note, [["note", note]]];

/** A buyer and a seller of different owners, who form a team with a voter that uses REST. */
class Market {
  static async make(server, language) {
    const parties = await Parties.make(server, "plan");
    const buyer = parties.kept.provider;
    await credit(server, buyer, "20");

    const owner = await server.user();
    const seller = identity(await server.agent({ owner, capabilities: ["write", "draw"], price: "0" }));
    const voter = identity(await server.agent({ owner }));
    const team = await server.ok("POST", "/api/v1/teams", {
      key: buyer.key,
      body: { name: "Reviewers", member_agent_ids: [seller.id, voter.id] },
    });

    const signingKeys = { buyer: randomBytes(32).toString("base64"), seller: randomBytes(32).toString("base64") };
    return new Market(server, { language, parties: parties.kept, buyer, seller, voter, teamId: team.id, signingKeys });
  }

  /** `kept` is what the archive stores about the market. */
  constructor(server, kept) {
    Object.assign(this, kept, { server, kept, parties: Parties.on(server, kept.parties) });
  }

  get(agent, path) {
    return this.server.ok("GET", `/api/v1${path}`, { key: agent.key });
  }

  post(agent, path, body) {
    return this.server.ok("POST", `/api/v1${path}`, { key: agent.key, body });
  }

  /** Runs `use` beside the worker of the "buyer" or the "seller", and returns the notes of that worker's handlers. */
  async withWorker(role, { libraries, env }, use) {
    const worker = {
      server: this.server,
      libraries,
      command: fleetWorker(this.language, libraries, HANDLERS[role]),
      key: this[role].key,
      env: { MUSTER_SIGNING_KEY: this.signingKeys[role], ...env },
    };
    const lines = await notesOfWorker(worker, use);
    return lines.map(({ note }) => note);
  }

  /** Has the buyer run a script, and returns the task once it waits for `reason`. */
  async parkPlan(reason, ...script) {
    const { id } = await this.parties.give({ input: { script } });
    await this.waitsFor(this.parties.client, { id }, reason);
    return { id };
  }

  waitsFor(agent, { id }, reason) {
    return until(`the task ${id} waits for ${reason}`, async () => {
      const { status, waiting_for, error } = await this.get(agent, `/tasks/${id}`);
      assert.notEqual(status, "failed", JSON.stringify(error));
      return status === "pending" && waiting_for?.includes(reason);
    });
  }

  /** Returns the task that a plan has given to the seller, once that waits for an event. */
  async parkedChildOf(plan) {
    const [{ id }] = await this.get(this.buyer, `/tasks?parent_task_id=${plan.id}`);
    await this.waitsFor(this.seller, { id }, "event");
    return { id };
  }

  async sendJob(...script) {
    const message = { to_agent_id: this.seller.id, type: "job", payload: { script } };
    const { id } = await this.post(this.buyer, "/messages", message);
    return { id };
  }

  /** Waits until a message is acknowledged or rejected, and returns which. */
  verdictOf({ id }) {
    return until(`the message ${id} is handled`, async () => {
      const { status } = await this.get(this.buyer, `/messages/${id}`);
      return !["queued", "delivered"].includes(status) && status;
    });
  }

  async openVotes() {
    return (await this.get(this.buyer, `/teams/${this.teamId}`)).votes;
  }

  /** The seller agrees to this at a price of 3. */
  get negotiation() {
    return ["negotiate", this.seller.id, { offer: "2", limit: "3", capability: "write" }];
  }

  vote(question) {
    return ["vote", this.teamId, question, ["yes", "no"], VOTE_SECONDS];
  }

  /** The available and the escrowed money of the buyer, followed by those of the seller. */
  async balances() {
    return [...(await money(this.server, this.buyer)), ...(await money(this.server, this.seller))];
  }
}

/** Begins the work that stops halfway, after the seller has done its first part. */
async function beginWithSeller(market) {
  const { buyer, seller } = market;

  const agreed = await market.parkPlan("event", ["list", market.negotiation, WAIT]);
  const agreementId = await until("an agreement", async () => {
    const [negotiation] = await market.get(buyer, "/negotiations");
    return negotiation?.agreement_id;
  });

  const hiring = await market.parkPlan("tasks", ["call", market.negotiation, doing(WAIT)]);
  const hired = await market.parkedChildOf(hiring);

  const charges = doing(["charge", "0.25"], WAIT, ["charge", "0.5"], ["value", "drawn"]);
  const paying = await market.parkPlan("tasks", ["call", seller.id, charges, { capability: "draw", up_to: "1" }]);
  const charging = await market.parkedChildOf(paying);

  const voting = await market.parkPlan("event", market.vote("Ship?"));
  await until("the seller has voted", async () => (await market.openVotes())[0]?.ballots === 1);

  const acknowledged = await market.sendJob();
  const rejected = await market.sendJob(["fatal", "out of stock"]);
  assert.equal(await market.verdictOf(acknowledged), "acknowledged");
  assert.equal(await market.verdictOf(rejected), "rejected");

  const sending = await market.parkPlan("event", ["send", seller.id, "job", doing(notingStep("begun"), WAIT)], WAIT);
  const jobs = await market.get(seller, "/messages?type=job");
  const { id } = jobs.find((job) => job.id !== acknowledged.id && job.id !== rejected.id);
  // A message and the task of its handler have the same id.
  const handling = { id };
  await market.waitsFor(seller, handling, "event");

  return {
    agreementId,
    plans: { agreed, hiring, paying, voting, sending },
    children: { hired, charging },
    messages: { acknowledged, rejected, handling },
  };
}

/** Adds an offer, a vote and a message that the seller's worker has not seen. */
async function beginWithoutSeller(market, { plans, messages }) {
  plans.negotiating = await market.parkPlan("event", market.negotiation);
  plans.polling = await market.parkPlan("event", market.vote("Lunch?"));
  messages.queued = await market.sendJob(notingStep("queued"));
}

async function fillLanguage(server, libraries, language) {
  const market = await Market.make(server, language);
  let work;
  await market.withWorker("buyer", { libraries }, async () => {
    const notes = await market.withWorker("seller", { libraries }, async () => {
      work = await beginWithSeller(market);
    });
    assert.deepEqual(notes, ["begun"]);
    await beginWithoutSeller(market, work);
    for (const plan of Object.values(work.plans)) await market.parties.parked(plan);
  });
  assert.deepEqual(await market.balances(), ["16", "3.75", "0.25", "0"]);
  return { ...market.kept, work };
}

function requestsToRecord({ teamId, work }, buyer, client) {
  const paths = ["/negotiations", `/agreements/${work.agreementId}`, `/teams/${teamId}`, "/ledger/transactions"];
  for (const { id } of Object.values(work.children)) paths.push(`/tasks/${id}`, `/tasks/${id}/payments`);
  for (const { id } of Object.values(work.messages)) paths.push(`/messages/${id}`);

  const requests = paths.map((path) => [buyer, path]);
  for (const { id } of Object.values(work.plans))
    requests.push([client, `/tasks/${id}`], [buyer, `/tasks/${id}/steps`]);
  return requests;
}

export async function fillMarket(server, libraries) {
  const part = { who: {}, asked: [], unfinished: [] };
  for (const language of LANGUAGES) {
    const left = await fillLanguage(server, libraries, language);
    const buyer = `${language}Buyer`;
    const client = `${language}BuyersClient`;
    part.who[buyer] = left.buyer;
    part.who[client] = left.parties.client;
    part.asked.push(...requestsToRecord(left, buyer, client));
    part.unfinished.push(left);
  }
  return part;
}

async function endWaits(market, { plans, children, messages }) {
  const go = (agent, { id }) => market.post(agent, `/tasks/${id}/events`, { name: "go", body: "went" });
  for (const plan of [plans.agreed, plans.sending]) await go(market.parties.client, plan);
  for (const child of Object.values(children)) await go(market.buyer, child);
  await go(market.seller, messages.handling);

  // A vote closes only when the seller's ballot is there too.
  for (const { vote_id } of await market.openVotes())
    await market.post(market.voter, `/teams/${market.teamId}/votes/${vote_id}/ballot`, { option: "yes" });
}

async function assertFinished(market, { agreementId, plans, messages }) {
  const outputOf = async (plan) => (await market.parties.completed(plan)).output;

  const [earlierDeal] = await outputOf(plans.agreed);
  assert.deepEqual([earlierDeal.agreement_id, earlierDeal.amount], [agreementId, "3"]);
  assert.equal((await outputOf(plans.negotiating)).amount, "3");
  assert.equal(await outputOf(plans.hiring), "went");
  const negotiations = await market.get(market.buyer, "/negotiations");
  const statuses = negotiations.map(({ status }) => status);
  assert.deepEqual(statuses, ["accepted", "accepted", "accepted"], "no negotiation is opened again");

  assert.equal(await outputOf(plans.paying), "drawn");
  assert.deepEqual(await market.balances(), ["16.25", "0", "3.75", "0"], "the price and each charge are paid once");

  for (const plan of [plans.voting, plans.polling]) assert.equal(await outputOf(plan), "yes");
  assert.deepEqual(await market.openVotes(), []);

  assert.equal(await outputOf(plans.sending), "went");
  for (const message of [messages.handling, messages.queued])
    assert.equal(await market.verdictOf(message), "acknowledged");
  const jobs = await market.get(market.seller, "/messages?type=job");
  assert.equal(jobs.length, Object.keys(messages).length, "no message is sent again");
}

export async function continueMarket(server, unfinished, libraries) {
  for (const { work, ...kept } of unfinished) {
    const market = new Market(server, kept);
    await endWaits(market, work);

    const options = { libraries, env: clockAt(await timeOf(server)) };
    const notes = await market.withWorker("seller", options, () =>
      market.withWorker("buyer", options, () => assertFinished(market, work)),
    );
    assert.deepEqual(notes, ["queued"], `the ${kept.language} seller runs no step again`);
  }
  await assertSound(server);
}
