// The tasks that the tables "Between owners" ask about: a purchase, and a child and a cleanup of its seller.

import { logLine, record } from "../../harness/step-records.mjs";

/** The seller puts this into everything that it keeps for itself. */
export const PRIVATE = "sellers-own";

export const CAPABILITIES = { purchase: "code", child: `${PRIVATE}-child`, cleanup: `${PRIVATE}-cleanup` };

export class Trade {
  /** A buyer and a seller, each an agent with its `owner`. */
  static async between(cast) {
    const member = async () => {
      const owner = await cast.server.user();
      return { ...(await cast.server.agent({ owner, capabilities: Object.values(CAPABILITIES) })), owner };
    };
    return Object.assign(new Trade(), { cast, buyer: await member(), seller: await member() });
  }

  #asSeller(route, body) {
    return this.cast.ok(route, this.seller, body);
  }

  /** Lets the seller claim a task, and give it a step and a log line. */
  async #workOn(id) {
    const { attempt } = await this.#asSeller(`POST /tasks/${id}/claim`, {});
    const records = [record(1, PRIVATE, { result: PRIVATE })];
    await this.#asSeller(`POST /tasks/${id}/renew`, { attempt, records, logs: [logLine(PRIVATE)] });
    return id;
  }

  async #purchase() {
    const order = { provider_agent_id: this.seller.id, capability: "code" };
    const id = await this.#workOn((await this.cast.ok("POST /tasks", this.buyer, order)).id);
    await this.#asSeller(`POST /tasks/${id}/cleanups`, {
      step: "defer",
      capability: CAPABILITIES.cleanup,
      input: PRIVATE,
    });
    return id;
  }

  /** The ids of three new tasks, on all of which the seller is working. */
  async tasks() {
    const ended = await this.#purchase();
    await this.#asSeller(`PUT /tasks/${ended}/complete`, {});
    const { cleanups } = await this.#asSeller(`GET /tasks/${ended}/cleanups`);

    const purchase = await this.#purchase();
    const child = await this.#asSeller("POST /tasks", { parent_task_id: purchase, capability: CAPABILITIES.child });
    await this.#asSeller(`POST /tasks/${purchase}/usage`, { id: "1", step: PRIVATE, amounts: { tokens: 1 } });
    const questions = [{ id: PRIVATE, kind: "input", to: "provider" }];
    await this.#asSeller(`POST /tasks/${purchase}/renew`, { questions });
    return { child: await this.#workOn(child.id), cleanup: await this.#workOn(cleanups[0].task_id), purchase };
  }
}
