// The loads between a buyer and another owner's seller. Each checks its outcome, and returns the CPU time of one unit in ms.

import assert from "node:assert/strict";
import { once } from "node:events";
import { Client } from "muster-agents/client";
import { credit, money } from "../../harness/money.mjs";
import { sleep, until } from "../../harness/server.mjs";
import { micros } from "../../harness/signer.mjs";

const CALLERS = 64;
const LOAD_MS_MAX = 600_000;
/** CPU time is read this long after the last handler, to count its completion and any work that the node puts off. */
const SETTLE_MS = 300;
const PAYLOAD = { text: "The draft is ready for review." };
/** A task with this many charges of 0.01 pays 1. */
const OPERATIONS_PER_TASK = 100;

async function repeat(count, request) {
  let left = count;
  const caller = async () => {
    while (left-- > 0) await request();
  };
  await Promise.all(Array.from({ length: CALLERS }, caller));
}

export class Pair {
  #expected = 0;

  static async make(system, server) {
    const agent = async () => server.agent({ owner: await server.user(), capabilities: ["plain"], price: "0" });
    const [buyer, seller] = [await agent(), await agent()];
    await credit(server, buyer, "1000000");
    const client = new Client({ url: server.url, key: buyer.key });
    return Object.assign(new Pair(), { system, server, buyer, seller, client });
  }

  async startWorker() {
    this.worker = await this.system.fork("../fleet/worker.mjs", { url: this.server.url, key: this.seller.key });
    await until("the handlers are declared", async () => (await this.#asSeller("GET", "/agents/me")).handlers);
  }

  #asSeller(method, route, body) {
    return this.server.ok(method, `/api/v1${route}`, { key: this.seller.key, body });
  }

  async #cpuMsOf(load) {
    const beforeMs = this.system.cpuMs();
    await load();
    await sleep(SETTLE_MS);
    return this.system.cpuMs() - beforeMs;
  }

  /** Asks the worker and not the node, whose answers would count as load. */
  async #handled(count) {
    this.#expected += count;
    const total = async () => {
      this.worker.send("count");
      return (await once(this.worker, "message"))[0];
    };
    await until("all handlers have run", async () => (await total()) >= this.#expected, LOAD_MS_MAX);
    assert.equal(await total(), this.#expected);
  }

  async tasks(count) {
    const cpuMs = await this.#cpuMsOf(async () => {
      await repeat(count, () => this.client.submit(this.seller.id, PAYLOAD, { capability: "plain" }));
      await this.#handled(count);
    });
    return cpuMs / count;
  }

  /** If the seller has no worker yet, one starts after the last message was sent. */
  async messages(count) {
    const cpuMs = await this.#cpuMsOf(async () => {
      await repeat(count, () => this.client.send(this.seller.id, "note", PAYLOAD));
      if (!this.worker) await this.startWorker();
      await this.#handled(count);
    });
    for (const status of ["queued", "delivered", "rejected"]) {
      const isNone = async () => (await this.#asSeller("GET", `/messages?status=${status}`)).length === 0;
      await until(`no message is ${status}`, isNone);
    }
    return cpuMs / count;
  }

  declareHandler() {
    return this.#asSeller("PUT", "/agents/me", { handlers: { "on:note": {} } });
  }

  /** `capability` is "steps" or "charges". */
  async operations(capability, count) {
    const tasks = Math.ceil(count / OPERATIONS_PER_TASK);
    const isPaid = capability === "charges";
    const options = { capability, ...(isPaid && { up_to: "2" }) };
    const earned = async () => micros((await money(this.server, this.seller))[0]);
    const before = await earned();
    const run = async () =>
      (await this.client.submit(this.seller.id, { times: OPERATIONS_PER_TASK }, options)).result();
    const cpuMs = await this.#cpuMsOf(() => repeat(tasks, run));
    assert.equal((await earned()) - before, micros(isPaid ? tasks : 0));
    return cpuMs / (tasks * OPERATIONS_PER_TASK);
  }
}
