// Adds dealings with another owner's agent to a generated handler, so that they meet all of its other features.

import { FLOOR, flatten, LANGUAGES, PRICE, SEQUENCES, WITH_SELLER } from "./scenario.mjs";

const PAYMENTS = ["price", "deal", "deal", "upTo", "upTo"];

/** @returns {import("./scenario.mjs").Setup} */
export function marketSetup({ pick, maybe }) {
  const budget = { ifSpent: pick(["fail", "wait", "ask"]), paid: pick(["3", "4", "5", "8"]) };
  return { seller: pick(LANGUAGES), ...maybe(0.4, budget) };
}

function operationMaker({ pick, maybe, some }, setup, firstNumber) {
  const features = ["call", setup.paid ? "call" : pick(WITH_SELLER), pick([...WITH_SELLER, "call"])];
  let count = firstNumber;
  const make = (kind, given) => ({ id: `${kind}${(count += 1)}`, kind, ...(given ?? fields[kind]?.()) });
  const fault = (...more) => maybe(0.5, pick(["fatal", "fatal", "error", "crash", "crash", ...more]));
  const work = (pay) => [
    ...(pay === "upTo" ? [make("charge")] : []),
    // Skips of time can take a sleeping seller past the deadline, and no retry can continue a deal that has expired by then.
    make(pick(["step", "step", "step", "write", pick(["receive", "ask", pay === "deal" ? "ask" : "sleep"])])),
  ];
  const fields = {
    call: (pay = maybe(0.85, pick(PAYMENTS))) => ({
      pay,
      discovers: pay && maybe(0.4, true),
      // The first offer tells the checker which operation has opened a negotiation.
      ...(pay === "deal" && { offer: (1 + count / 100).toFixed(2), atMost: pick(["2.4", FLOOR, "3", "3", PRICE]) }),
      stream: maybe(pay ? 0.5 : 1, true),
      body: some(1, 3, () => work(pay)).flat(),
    }),
    step: () => ({ writes: true, fault: fault("later") }),
    sleep: () => ({ days: pick([1, 5]) }),
    charge: () => ({ amount: pick(["0.1", "0.25", "0.5", "0.6"]) }),
    message: () => ({ body: [make("step", { fault: fault() })] }),
    vote: () => ({ abstains: maybe(0.35, true) }),
    all: () => ({ body: some(2, 2, () => make(pick(features))) }),
    race: () => ({ body: [make(pick(["call", "call", "vote"])), make(pick(["call", "sleep", "receive"]))] }),
    catch: () => ({ body: [make("call")] }),
  };
  return () => [
    ...(maybe(0.3, true) ? [make("write")] : []),
    make(pick([...features, pick(["all", "race", "catch"])])),
  ];
}

/** @returns {import("./scenario.mjs").Operation[]} */
export function addDealings(dice, setup, plain) {
  const handler = structuredClone(plain);
  const operations = flatten(handler);
  const sequences = operations.filter(({ kind }) => SEQUENCES.includes(kind));
  for (const added of dice.some(2, 3, operationMaker(dice, setup, operations.length))) {
    const outer = dice.maybe(0.4, dice.pick(sequences));
    const body = outer?.body ?? handler;
    body.splice(dice.between(0, body.length - 1), 0, ...added);
    if (outer?.kind === "call" && dice.maybe(0.6, true))
      (outer.around.at(-1)?.body ?? handler).find(({ id }) => id === outer.id).stream = true;
  }
  return handler;
}
