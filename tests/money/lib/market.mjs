// A planner that buys work from another owner's seller. Its requests go to the nodes in turn.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import { money, signingAgent } from "../../harness/money.mjs";
import { accept, offer, sha256 } from "../../harness/negotiations.mjs";
import { Fleet } from "../../harness/queues.mjs";
import { until } from "../../harness/server.mjs";

export class Market {
  #requests = 0;

  static async open(nodes, closers) {
    const [buyers, sellers] = [await Fleet.make(nodes[0], closers), await Fleet.make(nodes.at(-1), closers)];
    const agentOf = ({ node, owner, capability }, more) =>
      signingAgent(node, { owner, capabilities: [capability], ...more });
    const [planner, seller] = [await agentOf(buyers, { credit: "100" }), await agentOf(sellers, { price: "4" })];
    const worker = await buyers.worker({ agent: planner, slots: 9, records: {} });
    return Object.assign(new Market(), { nodes, buyers, sellers, planner, seller, worker, backend: buyers.client });
  }

  /** A request below /api/v1, such as "POST /tasks". */
  ask({ key }, route, body = {}, headers = {}) {
    const [method, path] = route.split(" ");
    const node = this.nodes[(this.#requests += 1) % this.nodes.length];
    return node.request(method, `/api/v1${path}`, { key, headers, body: method === "GET" ? undefined : body });
  }

  async ok(...request) {
    const answer = await this.ask(...request);
    assert.ok(answer.status < 300, answer.text);
    return answer.data;
  }

  /** The planner's claim on a new task. */
  async plan(terms) {
    await this.buyers.give(terms);
    return this.worker.next();
  }

  /** The response to a request for a child that the seller is to do. */
  buy({ task }, price, more) {
    return this.ask(this.planner, "POST /tasks", {
      parent_task_id: task.id,
      provider_agent_id: this.seller.id,
      price,
      ...more,
    });
  }

  handOff(payload, more) {
    const message = {
      type: "task_handoff",
      payload: { task: { capability: this.sellers.capability }, price: "4", ...payload },
    };
    return this.ask(this.planner, "POST /messages", { to_agent_id: this.seller.id, ...message, ...more });
  }

  complete({ id }) {
    return this.ok(this.seller, `PUT /tasks/${id}/complete`, { output: "done" });
  }

  cancel({ id }, client = this.planner) {
    return this.ok(client, `POST /tasks/${id}/cancel`);
  }

  async used({ task }) {
    return (await this.ok(this.backend, `GET /tasks/${task.id}/usage`)).tree;
  }

  /** The response to the seller's acceptance of the planner's only offer. */
  async agree(amount, { terms, task_id, ...acceptance } = {}) {
    const [id, { planner, seller }] = [randomUUID(), this];
    const digest = sha256(JSON.stringify(terms ?? {}));
    await this.ok(planner, "POST /negotiations", {
      to_agent_id: seller.id,
      session_id: id,
      terms,
      task_id,
      ...offer(id, planner, 1, amount, digest),
    });
    return this.ask(seller, `POST /negotiations/${id}/accept`, {
      ...accept(id, seller, amount, [amount, null], digest),
      ...acceptance,
    });
  }

  plannerHas(available, escrow) {
    const has = async () => (await money(this.nodes[0], this.planner)).join() === [available, escrow].join();
    return until(`the planner has ${available}, and ${escrow} in escrow`, has);
  }
}
