// Runs one market, and writes down everything that can be observed.

import { randomBytes, randomUUID } from "node:crypto";
import { sleep, until } from "../../harness/server.mjs";
import { isOpen } from "../lib/scenario.mjs";
import { GIVE_UP_MS } from "../lib/world.mjs";
import { ACTIONS, finish } from "./actions.mjs";
import { check, isConclusive } from "./checker/check.mjs";
import { CHORE, GOODS, operationsOf } from "./market.mjs";
import { Party } from "./party.mjs";

/** The market is first read several times in quick succession, and then once a second. */
const QUICK_READS = 5;
const SILENCE_MS = 150;
const LINES_MAX = 5_000;
/**
 * How many slow reads in a row must be equal before a violation counts. Something that has yet to happen gets longer,
 * because the server may keep a task from a worker that has lost it for 30 seconds.
 */
const PATIENCE = { wrong: 5, overdue: 45 };

class Ended extends Error {}

export class MarketRun {
  /** @type {import("./checker/model.mjs").Entry[]} */
  log = [];
  /** The market's tasks when they were last read, by the ids of their operations. */
  tasks = new Map();
  /** The request and the task of each order that was placed over REST, and the agreement of each `agree`. */
  placed = new Map();
  /** The search that the next reading of the market includes. */
  search;
  /** The parties that have unregistered their message handler. */
  mailboxes = new Set();
  #suffix = randomBytes(5).toString("hex");
  #isAtRest = false;

  /**
   * @param {{ world: import("../lib/world.mjs").World, hosts: import("./hosts.mjs").Hosts, shopper: object }} shared
   * @param {import("./market.mjs").Market} market
   * @param {string} [wanted] The run ends at the first violation of this kind.
   */
  constructor(shared, market, wanted) {
    Object.assign(this, shared, { market, wanted });
    this.operations = operationsOf(market);
    this.operator = { token: this.world.node.adminToken };
    const parties = Object.entries(market.setup.parties);
    this.parties = new Map(parties.map(([name, setup]) => [name, new Party(this, name, setup)]));
  }

  async play() {
    try {
      for (const party of this.parties.values()) await party.open();
      for (const action of this.market.actions) await this.act(this.operations.get(action.id));
      await finish(this);
    } catch (error) {
      if (!(error instanceof Ended)) this.note("error", { message: error.stack });
    } finally {
      for (const party of this.parties.values()) party.abandon();
    }
    // Stopping workers may still print lines.
    return [...this.log];
  }

  async act(action) {
    if (!action.rush) await this.settle();
    await ACTIONS[action.kind](this, action);
  }

  /** Markets share their nodes, so each has its own names for capabilities and agents. */
  unique(name) {
    return `${name}-${this.#suffix}`;
  }

  nameOf(agentId) {
    return [...this.parties.values()].find(({ id }) => id === agentId)?.name;
  }

  note(type, fields) {
    this.#isAtRest = false;
    this.log.push({ type, ...fields });
    return this.log.at(-1);
  }

  /** Takes a line from a worker. */
  hear({ type, ...fields }) {
    this.note(type, fields);
    if (type === "started") this.world.killNode();
  }

  /** A request below /api/v1, by default from the operator. It is repeated while the node is unavailable. */
  request(route, body, credential = this.operator) {
    const [method, path] = route.split(" ");
    const send = async () => {
      const answer = await this.world.node.request(method, `/api/v1${path}`, { ...credential, body });
      const code = answer.error?.code.toLowerCase();
      const isOutage = answer.status === 503 && code !== "agent_unavailable";
      return !isOutage && { ...answer, code, ok: answer.status < 300 };
    };
    return until(route, send, GIVE_UP_MS, 1_000);
  }

  async ok(...request) {
    const { ok, data, text } = await this.request(...request);
    if (!ok) throw new Error(`${request[0]}: ${text}`);
    return data;
  }

  /** Notes a request with its result. The entry comes first, because workers may react before the response arrives. */
  async attempt(type, fields, ...request) {
    const entry = this.note(type, fields);
    const answer = await this.request(...request);
    Object.assign(entry, { ok: answer.ok, code: answer.code, message: answer.error?.message });
    return answer;
  }

  /** @param {"credit" | "debit"} type */
  moveMoney(type, party, amount) {
    const body = { agent_id: party.id, amount, reference: randomUUID() };
    return this.attempt(type, { party: party.name, amount }, `POST /admin/ledger/${type}`, body);
  }

  /** The operator can also read the account of a banned or erased agent. */
  async readBalance({ id }) {
    const [account] = await this.ok(`GET /admin/ledger/balances?agent_id=${id}`);
    return { available: account?.available ?? "0", held: account?.held ?? "0" };
  }

  async #readBalances() {
    const balances = {};
    for (const party of this.parties.values()) balances[party.name] = await this.readBalance(party);
    return balances;
  }

  async #readTasks() {
    const ordered = new Set([...this.operations.values()].map(({ kind, good }) => kind === "order" && good));
    const tasks = [];
    for (const capability of [CHORE, ...GOODS.filter((good) => ordered.has(good))]) {
      tasks.push(...(await this.ok(`GET /tasks?capability=${this.unique(capability)}&descendants=true&limit=100`)));
    }
    // A cleanup outlives its erased task, but loses its input once it has completed.
    const startOf = ({ id }) => this.log.find(({ type, task }) => type === "started" && task === id);
    for (const task of tasks) task.input ??= { op: startOf(task).op };
    this.tasks = new Map(tasks.map((task) => [task.input.op, task]));

    const shown = [];
    for (const task of tasks.reverse()) {
      const { id, input, status, waiting_for, escrow, price, up_to, charged, error } = task;
      const ending = error && { type: error.type, message: error.message ?? error.reason };
      shown.push({ op: input.op, id, status, waiting_for, escrow, price, up_to, charged, error: ending });
    }
    return shown;
  }

  /** The results of a search by a stranger, the cheapest first. */
  async discover({ good, maxPrice, online }) {
    const filters = {
      sort_by: "price",
      ...(maxPrice && { max_price: maxPrice }),
      ...(online && { online_only: true }),
    };
    const query = new URLSearchParams({ capability: this.unique(good), ...filters });
    const agents = await this.ok(`GET /agents/discover?${query}`, undefined, this.shopper);
    return agents.map(({ id, price, pricing, base_price, online: isOnline }) => ({
      party: this.nameOf(id),
      price,
      pricing,
      basePrice: base_price,
      isOnline,
    }));
  }

  /** The operations whose messages wait in a mailbox, and not in a task. */
  async #readMailboxes() {
    const waiting = [];
    for (const { id, asTrader } of [...this.mailboxes].filter(({ gone }) => !gone)) {
      const messages = await this.ok(`GET /messages?to_agent_id=${id}&status=queued&limit=100`, undefined, asTrader);
      for (const message of messages) {
        const { ok, data } = await this.request(`GET /tasks/${message.id}`, undefined, asTrader);
        if (!ok || !isOpen(data)) waiting.push(message.payload?.op);
      }
    }
    return waiting;
  }

  async #read() {
    return {
      type: "settled",
      tasks: await this.#readTasks(),
      balances: await this.#readBalances(),
      mailboxes: await this.#readMailboxes(),
      search: this.search && { ...this.search, results: await this.discover(this.search) },
    };
  }

  /** A market whose workers print lines is not worth reading. Returns the length of the log. */
  async #waitForSilence() {
    for (let length = -1; ; await sleep(SILENCE_MS)) {
      if (length === this.log.length) return length;
      if (this.log.length > LINES_MAX) throw new Error("the workers do not stop printing");
      length = this.log.length;
    }
  }

  /**
   * Reads the market until its state keeps all guarantees, or until a state that violates one no longer changes. The checker
   * therefore also decides when the market has come to rest.
   */
  async settle() {
    if (this.#isAtRest) return;
    const begun = Date.now();
    const known = check(this.market, this.log).length;
    let previous = "";
    let equalReads = 0;

    for (;;) {
      this.hosts.throwIfCrashed();
      for (const party of this.parties.values()) await party.restartIfFailed();
      const lines = await this.#waitForSilence();
      const state = await this.#read();
      const text = JSON.stringify([state, this.log.length]);
      equalReads = text === previous ? equalReads + 1 : 0;
      previous = text;

      const violations = check(this.market, [...this.log, state]);
      const isOverdue = violations.some((violation) => violation.isOverdue);
      const isClean = violations.length === known && lines === this.log.length;
      if (isClean || equalReads >= QUICK_READS + (isOverdue ? PATIENCE.overdue : PATIENCE.wrong)) {
        this.log.push(state);
        this.search = undefined;
        this.#isAtRest = true;
        if (isConclusive(violations) || violations.some(({ kind }) => kind === this.wanted)) throw new Ended();
        return;
      }
      if (Date.now() - begun > GIVE_UP_MS) throw new Error("the market did not come to rest");
      await sleep(equalReads < QUICK_READS ? equalReads * SILENCE_MS : 1_000);
    }
  }
}
