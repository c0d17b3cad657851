// A buyer and a seller of different owners, who speak REST.

import { credit, money } from "../../harness/money.mjs";
import { DAY_MS } from "../../harness/time.mjs";
import { identity } from "./parties.mjs";

export const CAPABILITY = "paint";
export const PRICE = "4";

export class Shop {
  /** The buyer has 100, and the seller allows disputes. */
  static async make(server) {
    const buyer = await server.agent({ owner: await server.user() });
    const more = { visible_to: "everybody", takes_work_from: "everybody" };
    const seller = await server.agent({ owner: await server.user(), capabilities: [CAPABILITY], price: PRICE, more });
    await credit(server, buyer, "100");

    const shop = new Shop(server, { buyer: identity(buyer), seller: identity(seller) });
    await shop.ok(seller, "PUT /agents/me", { handlers: { [CAPABILITY]: { disputes: true } } });
    return shop;
  }

  /** `kept` is what an archive stores about the shop. */
  constructor(server, kept) {
    Object.assign(this, kept, { server, kept });
  }

  /** A request below /api/v1, such as "POST /tasks". */
  ok({ key, token }, route, body = {}) {
    const [method, path] = route.split(" ");
    return this.server.ok(method, `/api/v1${path}`, { key, token, body: method === "GET" ? undefined : body });
  }

  /** Submits a task that names the seller. */
  async order(terms) {
    const request = { provider_agent_id: this.seller.id, capability: CAPABILITY, price: PRICE, ...terms };
    const { id } = await this.ok(this.buyer, "POST /tasks", request);
    return { id };
  }

  /** Returns a task that the seller has completed, and been paid for. */
  async paid(terms) {
    const task = await this.order(terms);
    await this.ok(this.seller, `PUT /tasks/${task.id}/complete`, { output: "painted" });
    return task;
  }

  /** Returns a task that the seller has completed, and whose price is still in escrow. */
  inReview() {
    return this.paid({ review_ms: DAY_MS });
  }

  refund({ id }, terms) {
    return this.ok(this.seller, `POST /tasks/${id}/refund`, terms);
  }

  /** The buyer's available money, the buyer's money in escrow, and the seller's available money. */
  async balances() {
    const [sellerAvailable] = await money(this.server, this.seller);
    return [...(await money(this.server, this.buyer)), sellerAvailable];
  }
}
