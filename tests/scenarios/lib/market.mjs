// The other owner's agent that a scenario deals with, and what the API shows about those dealings.

import { randomBytes } from "node:crypto";
import { CHANNEL, FLOOR, FUNDS, flatten, handlersOf, isOpen, orphansIn, PRICE, SELLER, TEAM } from "./scenario.mjs";
import { Worker } from "./worker.mjs";

const signingKey = () => ({ MUSTER_SIGNING_KEY: randomBytes(32).toString("hex") });

export class Market {
  /** The seller's priced capability, and the end of its DID. Scenarios share their nodes, so each needs its own. */
  name = `seller-${randomBytes(6).toString("hex")}`;
  buyerEnvironment = signingKey();
  /** The seller's tasks for messages, offers and votes, the negotiations and the open votes, when they were last read. */
  state = { triggers: [], negotiations: [], votes: [] };

  /** @param {import("./run.mjs").Run} run */
  constructor(run) {
    this.run = run;
    this.operations = flatten(run.scenario.handler);
    this.handlers = JSON.parse(JSON.stringify(handlersOf(run.scenario)).replaceAll(SELLER, this.name));
    this.buyer = { key: run.project.env.MUSTER_KEY };
    this.operator = { token: run.world.node.adminToken };
    const signing = signingKey();
    this.worker = new Worker(run, () => ({
      version: 1,
      language: run.scenario.setup.seller,
      handlers: this.handlers,
      sells: { capability: this.name, price: PRICE, floor: FLOOR },
      env: { ...signing, MUSTER_KEY: this.seller.key },
    }));
  }

  #uses(kind) {
    return this.operations.some((op) => op.kind === kind || op.pay === kind);
  }

  async open() {
    const { run, name } = this;
    const [owner, more] = [await run.world.node.user(), { did: `did:test:${name}` }];
    const { id, key } = await run.world.node.agent({ owner, capabilities: [name], more });
    Object.assign(this, { sellerId: id, seller: { key } });
    const buyer = await run.ok("GET /agents/me", undefined, this.buyer);
    await run.ok("POST /admin/ledger/credit", { agent_id: buyer.id, amount: FUNDS, reference: name }, this.operator);
    if (this.#uses("vote")) this.team = await run.ok("POST /teams", { name: TEAM, members: [id] }, this.buyer);
    if (this.#uses("publish")) {
      const [app] = await run.ok("GET /apps", undefined, run.owner);
      await run.ok(`PATCH /apps/${app.id}`, { agents: [...new Set([...app.agents, buyer.id])] }, run.owner);
      await run.ok(`PUT /apps/${app.id}/namespaces/${CHANNEL}`, { history_messages: 100 }, run.owner);
      this.appKey = await run.ok(`POST /apps/${app.id}/keys`, { type: "secret" }, run.owner);
    }
    await this.worker.start();
  }

  async read() {
    const { run, seller } = this;
    const hasTriggers = ["message", "deal", "vote"].some((kind) => this.#uses(kind));
    const triggers = hasTriggers ? await run.list("/tasks?role=client", seller) : [];
    const negotiations = this.#uses("deal") ? await run.list("/negotiations", seller) : [];
    const votes = this.team ? (await run.ok(`GET /teams/${this.team.id}`, undefined, seller)).votes : [];
    this.state = {
      triggers: triggers.map(({ id, capability, status }) => ({ id, capability, status })),
      negotiations: negotiations.map(({ id, status, reason, offers }) => {
        const op = this.operations.find(({ offer }) => Number(offer) === Number(offers[0].amount));
        return { id, op: op.id, status, reason };
      }),
      votes: votes.map(({ vote_id, question }) => ({ id: vote_id, op: question, status: "open" })),
    };
    return this.state;
  }

  /** Whether the seller or the server still has something to do. */
  get isBusy() {
    const hasWork = this.worker.isPresent && this.state.triggers.some(isOpen);
    return hasWork || orphansIn(this.state, this.run.tasks, this.operations).length > 0;
  }

  /** Whether an operation that waits for its negotiation or vote should go on without a further action. */
  isAnswered(op) {
    const deals = [...this.state.negotiations, ...this.state.votes];
    return (this.worker.isPresent && !op.abstains) || !deals.some((one) => one.op === op.id && one.status === "open");
  }

  /** Retention deletes these, so the run notes them whenever it has come to rest. */
  async noteDeliveries() {
    const { run, seller } = this;
    const messages = this.#uses("message") ? await run.list("/messages", seller) : [];
    for (const { id, payload, status } of messages) this.#noteOnce("message", { id, op: payload?.text, status });
    const votes = this.team ? await run.list(`/teams/${this.team.id}/entries?kind=vote`, seller) : [];
    for (const { body } of votes.filter((entry) => !entry.body.withdrawn))
      this.#noteOnce("vote", { id: body.vote_id, op: body.question });
    if (!this.#uses("publish")) return;
    const path = `/v1/channels/${CHANNEL}/history`;
    const { status, text } = await run.send("GET", path, { token: `${this.appKey.id}:${this.appKey.secret}` });
    if (status !== 200) throw new Error(`${path}: ${text}`);
    for (const { id, data } of JSON.parse(text).messages) this.#noteOnce("publish", { id, op: data });
  }

  #noteOnce(type, fields) {
    const isSame = (entry) => entry.type === type && entry.id === fields.id && entry.status === fields.status;
    if (!this.run.log.some(isSame)) this.run.note(type, fields);
  }

  async noteLedger() {
    const { run } = this;
    run.note("ledger", {
      buyer: await run.ok("GET /ledger/balance", undefined, this.buyer),
      seller: await run.ok("GET /ledger/balance", undefined, this.seller),
      audit: await run.ok("GET /admin/ledger/audit", undefined, this.operator),
    });
  }
}
