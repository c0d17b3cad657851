// One owner in a market. Its *trader* is the agent that buys and sells, and its *desk* is the agent that gives the trader errands.

import { until } from "../../harness/server.mjs";
import { Signer } from "../../harness/signer.mjs";
import { GIVE_UP_MS } from "../lib/world.mjs";
import { CHORE, defaultPriceOf, LASTING_DEAL_MS, VERSIONS } from "./market.mjs";

const STARTS_MAX = 50;

export class Party {
  signer = new Signer();
  /** `banned` or `erased`. */
  gone;
  #worker;
  #starts = 0;

  /**
   * @param {import("./run.mjs").MarketRun} run
   * @param {import("./market.mjs").PartySetup} setup
   */
  constructor(run, name, setup) {
    Object.assign(this, { run, name, setup });
    /** The goods and triggers that the next deployment has handlers for. */
    this.sells = new Map(Object.entries(setup.sells));
    this.triggers = new Set(["on:note", "on:vote", ...(setup.brokenOffers ? ["on:offer"] : [])]);
    /** Only this party's workers know this text. They put it wherever another owner must not look. */
    this.secret = `secret-of-${name}`;
    this.endUser = `customer-of-${name}`;
  }

  get isRaw() {
    return this.setup.language === "raw";
  }

  get hasWorker() {
    return this.#worker !== undefined;
  }

  async open() {
    const { run, name, setup } = this;
    const { node } = run.world;
    const owner = await node.user(name);
    const more = {
      public_key: this.signer.publicKey,
      protocol_versions: VERSIONS[setup.versions],
      takes_work_from: setup.closed && "owner",
    };
    const price = defaultPriceOf(setup);
    const trader = await node.agent({ owner, name: run.unique(name), capabilities: [], price, more });
    const desk = await node.agent({ owner, capabilities: [] });
    Object.assign(this, { id: trader.id, userId: owner.id });
    Object.assign(this, { asTrader: { key: trader.key }, asDesk: { key: desk.key }, asOwner: { token: owner.token } });

    if (setup.funds) await run.moveMoney("credit", this, setup.funds);
    await this.deploy();
  }

  #handlers(more) {
    const { run, setup } = this;
    const options = (terms) => ({ ...terms, disputes: setup.disputes, ...more });
    return Object.fromEntries([...this.sells].map(([good, terms]) => [run.unique(good), options(terms)]));
  }

  /** Replaces the worker by one with the present handlers. `unregister` has the handlers that the library removes. */
  async deploy(unregister = []) {
    if (this.isRaw) {
      const handlers = this.#handlers({ agreement_ms: this.setup.lastingDeals && LASTING_DEAL_MS });
      await this.run.ok("PUT /agents/me", { add_capabilities: Object.keys(handlers), handlers }, this.asTrader);
      return;
    }
    await this.stop();
    await this.#start(unregister);
  }

  async #start(unregister) {
    const { run, setup } = this;
    const slots = setup.slots ?? 10;
    const settings = {
      key: this.asTrader.key,
      seed: this.signer.seed.toString("hex"),
      strict: setup.strict,
      secret: this.secret,
      chore: run.unique(CHORE),
      handlers: { ...this.#handlers({ slots }), [run.unique(CHORE)]: { slots } },
      triggers: [...this.triggers].map((name) => name.replace("on:", "")),
      unregister,
    };
    this.#starts += 1;
    this.#worker = run.hosts.start(setup.language, settings, (line) => run.hear(line));

    // A worker declares its handlers before it connects.
    await this.#until("is online", async () => this.#worker.ending || (await this.#isOnline()));
    await this.restartIfFailed(unregister);
  }

  /** A library gives up if its first connection fails, as it does while the balancer still uses a killed node. */
  async restartIfFailed(unregister = []) {
    const ending = this.#worker?.ending;
    if (!ending) return;
    if (!this.run.world.isCluster || this.#starts > STARTS_MAX) {
      throw new Error(`the worker of ${this.name} has ended: ${ending.message}`);
    }
    await this.deploy(unregister);
  }

  async stop() {
    const worker = this.#worker;
    if (!worker) return;
    this.abandon();
    await this.#until("has stopped", () => worker.ending);
    if (!this.gone) await this.#until("is offline", async () => !(await this.#isOnline()));
  }

  /** Tells the worker to stop, and does not wait for it. */
  abandon() {
    this.#worker?.stop();
    this.#worker = undefined;
  }

  async #isOnline() {
    return (await this.run.ok("GET /agents/me", undefined, this.asTrader)).online;
  }

  #until(what, check) {
    const checkHosts = () => {
      this.run.hosts.throwIfCrashed();
      return check();
    };
    return until(`the worker of ${this.name} ${what}`, checkHosts, GIVE_UP_MS, 500);
  }
}
