// The load during an upgrade: workers and clients of the previous release, which are started once and never again.
//
// In a trade, a buyer's client orders one paid task after another from a seller's worker, and reads each task's stream.
// The handler streams text in two steps, with a sleep between them. The programs are programs/trader.py and trader.mjs.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { assertSound, credit, money } from "../harness/money.mjs";
import { until } from "../harness/server.mjs";
import { Program } from "../libraries/lib/project.mjs";
import { librariesOf, projectWith } from "./libraries.mjs";
import { commandOf } from "./story/workers.mjs";

const CHECKOUT = process.env.TEST_PREVIOUS_CHECKOUT;

/** Why no real upgrade can be tested, or false. */
export const WITHOUT_PREVIOUS_RELEASE =
  !CHECKOUT && "needs a built checkout of the previous release in TEST_PREVIOUS_CHECKOUT";

export const previousBinary = () => path.resolve(CHECKOUT, "target/debug/muster");

/** This covers the minute for which a stopped node still counts as active, and the clients' pauses between retries. */
export const UPGRADE_MS = 180_000;

/** What a node or `muster migrate` says if an older node is active. */
export const REFUSAL = /older release is still active.*stop all nodes/;

const PYTHON = "compat/programs/trader.py";
const TYPESCRIPT = "compat/programs/trader.mjs";
const TEXT = "a0 a1 a2 b0 b1 b2 ";
/** Each order costs 1, so this is also a buyer's credit. */
const ORDERS_MAX = 500;

class Trade {
  static async start(server, run, { sells, buys }) {
    const seller = await server.agent({ owner: await server.user(), capabilities: ["write"] });
    const buyer = await server.agent({ owner: await server.user() });
    await credit(server, buyer, String(ORDERS_MAX));

    const worker = await run(sells, ["sell"], seller).says(/Serving/);
    const client = run(buys, ["buy", seller.did, String(ORDERS_MAX)], buyer);
    return Object.assign(new Trade(), { server, seller, buyer, worker, client });
  }

  /** Waits until an order that is placed after this call has ended. */
  async flows() {
    const count = this.client.lines.length + 2;
    const hasEnded = () => {
      for (const { code, err } of [this.worker, this.client]) assert.equal(code, undefined, err);
      return this.client.lines.length >= count;
    };
    await until(`the order ${count} has ended`, hasEnded, UPGRADE_MS);
  }

  /** Returns the number of orders, once the client has stopped. */
  async assertNothingLostOrDoubled() {
    const { server, seller, buyer, worker, client } = this;
    const orders = (await client.succeeds()).lines;
    for (const [order, { id, text, output }] of orders.entries()) {
      assert.deepEqual({ text, output }, { text: TEXT, output: order }, `what the client got of ${id}`);
      const task = await server.ok("GET", `/api/v1/tasks/${id}`, { key: buyer.key });
      assert.deepEqual([task.status, task.output], ["completed", order]);
    }

    const runs = worker.lines.map(({ order, part }) => `${order}${part}`);
    const steps = orders.flatMap((_, order) => [`${order}a`, `${order}b`]);
    assert.deepEqual(runs, steps, "each step has run once");

    const balances = [...(await money(server, buyer)), ...(await money(server, seller))];
    assert.deepEqual(
      balances.map(Number),
      [ORDERS_MAX - orders.length, 0, orders.length, 0],
      "each order is paid once",
    );
    return orders.length;
  }
}

export class Load {
  /** Starts a trade in each direction between Python and TypeScript. They end with the test `t`. */
  static async start(t, server) {
    const libraries = librariesOf(path.resolve(CHECKOUT));
    const project = await projectWith(libraries.typescript, [TYPESCRIPT]);
    const programs = [];
    t.after(() => Promise.all(programs.map((program) => program.kill())).then(project.remove));

    function run(file, words, { key }) {
      const env = { MUSTER_URL: server.url, MUSTER_KEY: key, PYTHONPATH: libraries.python };
      programs.push(new Program([...commandOf(file), ...words], project.folder, env));
      return programs.at(-1);
    }
    const trades = [
      await Trade.start(server, run, { sells: PYTHON, buys: TYPESCRIPT }),
      await Trade.start(server, run, { sells: TYPESCRIPT, buys: PYTHON }),
    ];
    return Object.assign(new Load(), { server, project, trades });
  }

  async flows() {
    await Promise.all(this.trades.map((trade) => trade.flows()));
  }

  /** Stops the clients, checks every order, and returns their number. */
  async finish() {
    await writeFile(this.project.file("stop"), "");
    let count = 0;
    for (const trade of this.trades) count += await trade.assertNothingLostOrDoubled();
    await assertSound(this.server);
    return count;
  }
}
