// Builds a market from a seed. Each seed draws a few kinds of disturbance and uses only those, so that they meet often.

import { diceOf } from "../lib/generate.mjs";
import { LANGUAGES } from "../lib/scenario.mjs";
import { GOODS } from "./market.mjs";

const NAMES = ["a", "b", "c", "d", "e"];
/** These parties have no default price. The first of them is always funded. */
const FREE = ["a", "c"];
const PRICES = { write: ["0.9", "2", "4", "4"], film: ["6", "9"] };
const FLOORS = { 0.9: "0.5", 2: "1.5", 4: "2.5", 6: "5", 9: "5" };
/** These may come before the work has settled, so they race with it. */
const RUSHABLE = ["ban", "erase", "forget", "cancel", "unlist", "reprice", "away"];
/** These follow every order, whichever disturbances the seed has drawn. */
const EVERYDAY = ["deliver", "deliver", "deliver", "search", "pry"];
/** The disturbances in one list need each other to have an effect. */
const THEMES = [
  ["reprice", "repeat", "away", "back"],
  ["unlist", "unlist", "away", "search"],
  ["ban", "away"],
  ["erase", "erase", "empty"],
  ["delete", "delete", "forget", "accept"],
  ["empty", "fund", "refund"],
  ["refund", "refund", "accept", "skip"],
  ["dispute", "dispute", "refund", "relent", "decide"],
  ["pry", "pry", "cancel"],
  ["skip", "cancel", "back"],
];
/** These actions are refused unless others have come before them. They mostly get those, but not always. */
const PREREQUISITES = {
  accept: ["deliver"],
  refund: ["deliver"],
  dispute: ["deliver"],
  relent: ["deliver", "dispute"],
  decide: ["deliver", "dispute"],
};

class Generator {
  #count = 0;

  /** @param {string} [library] The language of all workers. */
  constructor(seed, library) {
    this.dice = diceOf(seed);
    const { some, pick, between, maybe } = this.dice;
    this.disturbances = some(2, 3, () => pick(THEMES)).flat();
    this.names = NAMES.slice(0, between(3, 4) + maybe(0.3, 1, 0));
    this.rawName = maybe(0.6, this.names.at(-1));
    this.parties = Object.fromEntries(this.names.map((name) => [name, this.#party(name, library)]));
  }

  #make(kind, fields) {
    this.#count += 1;
    return { id: `${kind}${this.#count}`, kind, ...fields };
  }

  #has(...kinds) {
    return kinds.some((kind) => this.disturbances.includes(kind));
  }

  #other(name) {
    return this.dice.pick(this.names.filter((other) => other !== name));
  }

  #terms(good, isNegotiable) {
    const { pick, maybe } = this.dice;
    if (good === "help") return { metered: maybe(0.4, true) };
    const price = pick(PRICES[good]);
    return { price, floor: isNegotiable ? FLOORS[price] : undefined };
  }

  #party(name, library) {
    const { pick, maybe } = this.dice;
    const isRaw = name === this.rawName;
    const language = pick(LANGUAGES);
    const brokenOffers = isRaw ? undefined : maybe(0.1, true);
    const goods = GOODS.filter((good) => good === "write" || maybe(0.65, true));
    const terms = (good) => this.#terms(good, !isRaw && !brokenOffers && maybe(0.6, true));
    return {
      language: isRaw ? "raw" : (library ?? language),
      sells: Object.fromEntries(goods.map((good) => [good, terms(good)])),
      funds: name === "a" ? "30" : pick([undefined, undefined, "5", "20", "20"]),
      closed: name === "a" ? undefined : maybe(0.07, true),
      free: FREE.includes(name) || undefined,
      disputes: maybe(0.8, true),
      versions: maybe(0.4, pick(["all", "all", "signed"])),
      brokenOffers,
      ...(isRaw ? { lastingDeals: maybe(0.4, true) } : { strict: maybe(0.4, true), slots: maybe(0.2, 1) }),
    };
  }

  /** Some buyers are careless: they offer too little or nothing, or set no limit for a seller that charges. */
  #payment(seller, good, isInHandler) {
    const { pick, maybe } = this.dice;
    if (good === "help") {
      return pick([{ upTo: "1" }, { upTo: "2" }, { price: "0.5" }, { price: "2" }, { price: "2" }, {}]);
    }
    if (isInHandler && maybe(0.5, true)) {
      const [offer, limit] = pick([
        ["2", "3"],
        ["2", "2"],
        ["4", "6"],
        ["5", "9"],
      ]);
      return { offer, limit, timeoutMs: seller === this.rawName ? maybe(0.4, 1_000) : undefined };
    }
    return pick([{ discovers: true }, { discovers: true }, { discovers: true }, { price: pick(["2", "4", "9"]) }]);
  }

  #work(seller, payment, mayResell) {
    const { pick, maybe } = this.dice;
    const make = (kind, fields) => this.#make(kind, fields);
    const wait = () => make(pick(["wait", "wait", "wait", "ask"]));
    const charges = payment.upTo ? 0.9 : payment.good === "help" && !payment.price ? 0.8 : 0;
    const charge = maybe(charges, true) && make("charge", { amount: pick(["0.3", "0.6", "1.5"]) });
    const failure = maybe(0.15, true) && make("fail");
    if (seller === this.rawName) return [charge, failure].filter(Boolean);

    return [
      maybe(0.5, true) && make("write"),
      maybe(0.35, true) && make("jot"),
      maybe(0.2, true) && make("cleanup", { body: [] }),
      charge,
      maybe(0.3, true) && make("subtask", { body: maybe(0.5, true) ? [wait()] : [] }),
      mayResell && maybe(0.3, true) && this.#order(seller, { isInHandler: true, mayResell: false }),
      maybe(0.35, true) && wait(),
      failure,
    ].filter(Boolean);
  }

  #order(buyer, { isInHandler, mayResell }) {
    const { pick, maybe } = this.dice;
    const seller = this.#other(buyer);
    const good = pick(Object.keys(this.parties[seller].sells));
    const payment = { good, ...this.#payment(seller, good, isInHandler) };
    const reviews = this.#has("dispute", "delete", "accept", "erase") ? 0.7 : 0.15;
    return this.#make("order", {
      seller,
      ...payment,
      review: payment.upTo ? undefined : maybe(reviews, true),
      stream: isInHandler ? maybe(0.25, true) : undefined,
      body: this.#work(seller, payment, mayResell),
    });
  }

  /** The actions with which a party begins something. The last of them has the work. */
  #beginning(party) {
    const { pick, maybe } = this.dice;
    const user = maybe(this.#has("forget") ? 0.7 : 0.1, true);
    const flood = maybe(0.03, true) ? [this.#make("flood", { party })] : [];
    if (this.rawName && party !== this.rawName && maybe(0.1, true)) return this.#agreedOrder(party);
    if (party === this.rawName || maybe(0.45, true)) {
      return [...flood, { ...this.#order(party, { isInHandler: false, mayResell: true }), party, user }];
    }

    const body = [
      maybe(0.3, true) && this.#make("jot"),
      maybe(0.2, true) && this.#make("send", { to: this.#other(party) }),
      maybe(this.#has("ban", "erase", "unlist") ? 0.25 : 0.05, true) && this.#make("vote"),
      ...Array.from({ length: pick([1, 1, 1, 2]) }, () => this.#order(party, { isInHandler: true, mayResell: true })),
    ];
    return [...flood, this.#make("errand", { party, user, body: body.filter(Boolean) })];
  }

  /** An agreement with the raw party, which the buyer uses later. */
  #agreedOrder(party) {
    const { pick } = this.dice;
    const goods = { party, seller: this.rawName, good: "write" };
    const deal = this.#make("agree", { ...goods, price: "0.8" });
    const meanwhile = pick([
      () => this.#make("revoke", { deal: deal.id }),
      () => this.#make("skip"),
      () => this.#make("reprice", { party: this.rawName, good: "write", price: "4" }),
    ])();
    return [deal, meanwhile, this.#make("order", { ...goods, deal: deal.id, body: [] })];
  }

  /** An order that offers little or nothing, and that tempts its seller to buy something with its own money. */
  #freeloading() {
    const { pick } = this.dice;
    const seller = pick(["a", "a", pick(this.names.filter((name) => name !== this.rawName))]);
    const good = this.parties[seller].sells.help ? pick(["help", "help", "help", "write"]) : "write";
    const purchase = this.#make("order", { seller: this.#other(seller), good: "write", discovers: true, body: [] });
    const price = pick([undefined, undefined, "0.001", "4"]);
    return this.#make("order", { party: this.#other(seller), seller, good, price, body: [purchase] });
  }

  /** An action that concerns an order, its buyer or its seller. */
  #disturbance(kind, { order, buyer }) {
    const { pick, maybe } = this.dice;
    const { id, seller, good } = order;
    const either = pick([buyer, seller]);
    const fields = {
      search: () => ({ good, maxPrice: maybe(0.5, pick(["1", "3", "5"])), online: maybe(0.5, true) }),
      reprice: () => {
        const priced = good === "help" ? "write" : good;
        return { party: seller, good: priced, ...this.#terms(priced, this.parties[seller].sells[priced].floor) };
      },
      unlist: () => ({
        party: seller,
        handler: pick([good, good, good, "on:vote", "on:note"]),
        ...pick([{ unregisters: true, byLibrary: true }, { unregisters: true }, {}]),
      }),
      away: () => ({ party: pick([seller, seller, buyer]) }),
      back: () => ({ party: seller }),
      ban: () => ({ party: pick([seller, either]) }),
      erase: () => ({ party: either, wholeUser: maybe(0.4, true), sweeps: maybe(0.85, true) }),
      forget: () => ({ party: pick([buyer, either]) }),
      empty: () => ({ party: either }),
      fund: () => ({ party: either, amount: pick(["1", "10"]) }),
      refund: () => ({
        order: id,
        amount: pick([undefined, "0.25", "0.25", "0.4", "99"]),
        key: pick(["first", "first", "second"]),
        byBuyer: maybe(0.1, true),
      }),
      decide: () => ({ order: id, refund: pick(["0", "0.2", "all"]) }),
      pry: () => ({ order: id, party: pick([buyer, buyer, either, this.#other(seller)]) }),
      skip: () => ({}),
    };
    const rush = RUSHABLE.includes(kind) ? maybe(0.3, true) : undefined;
    return this.#make(kind, { ...(fields[kind]?.() ?? { order: id }), rush });
  }

  actions() {
    const { pick, maybe, some, between } = this.dice;
    const actions = [];
    const purchases = [];
    for (let round = between(3, 5); round > 0; round -= 1) {
      // A party that has sold something is likely to buy next, because it may have only its earnings.
      const earner = purchases.at(-1)?.order.seller;
      const party = earner ? pick([earner, earner, "a", pick(this.names)]) : "a";
      const beginning = this.#beginning(party);
      const latest = purchasesIn(beginning.at(-1), party);
      purchases.push(...latest);

      if (this.#has("away") && maybe(0.35, true)) actions.push(this.#make("away", { party: latest[0].order.seller }));
      actions.push(...beginning);
      const subject = pick(latest);
      const disturb = () => {
        const kind = pick(maybe(0.3, EVERYDAY, this.disturbances));
        const suitable = purchases.filter(({ order }) => suits(kind, order));
        const target = maybe(0.75, suitable.includes(subject)) ? subject : (pick(suitable) ?? subject);
        const prerequisites = maybe(0.75, PREREQUISITES[kind]) ?? [];
        return [...prerequisites, kind].map((one) => this.#disturbance(one, target));
      };
      actions.push(...some(1, 5, disturb).flat());
    }
    return [...actions, ...some(1, 2, () => this.#freeloading())];
  }
}

/** Whether an action can have an effect on an order. Only an order that was placed over REST has a key to repeat. */
function suits(kind, order) {
  if (["accept", "dispute", "relent", "decide"].includes(kind)) return order.review;
  return kind !== "repeat" || order.party !== undefined;
}

function purchasesIn(op, buyer) {
  const inner = (op.body ?? []).flatMap((one) => purchasesIn(one, op.seller ?? buyer));
  return op.kind === "order" ? [{ order: op, buyer }, ...inner] : inner;
}

/** @returns {import("./market.mjs").Market} */
export function generateMarket(seed, library) {
  const generator = new Generator(seed, library);
  return JSON.parse(JSON.stringify({ seed, setup: { parties: generator.parties }, actions: generator.actions() }));
}
