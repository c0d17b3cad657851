// What the parties and the operator do in a market. An action does nothing if its task does not exist or its party is gone.

import { randomBytes, randomUUID } from "node:crypto";
import { sha256 } from "../../harness/negotiations.mjs";
import { until } from "../../harness/server.mjs";
import { decimal, micros, statements } from "../../harness/signer.mjs";
import { isOpen } from "../lib/scenario.mjs";
import { GIVE_UP_MS } from "../lib/world.mjs";
import { CHORE, lineageOf, PERIOD_MS, QUOTA_BYTES } from "./market.mjs";
import { pry } from "./prying.mjs";

const CAUGHT = ["order", "subtask", "send", "vote"];
const FINISHING_ROUNDS_MAX = 30;
/** Together the strangers send more than a quota, while each stays within its own. */
const FLOOD = { strangers: 2, messages: 4, bytes: QUOTA_BYTES / 6 };

/** The fields of an order's task, other than its input and its provider. */
function optionsOf(run, { good, price, upTo, review, stream }) {
  return { capability: run.unique(good), price, up_to: upTo, review_ms: review && PERIOD_MS, stream };
}

/** The input of an operation's task, which tells the handler what to do. */
function inputOf(run, { id, body }, team) {
  function instructionOf(op) {
    const { kind, amount, discovers, offer, limit, timeoutMs } = op;
    return {
      id: op.id,
      kind,
      amount,
      discovers,
      isCaught: CAUGHT.includes(kind),
      team: kind === "vote" ? team : undefined,
      to: run.parties.get(op.seller ?? op.to)?.id,
      haggling: offer && { offer, limit, timeoutMs },
      options: kind === "order" ? optionsOf(run, op) : undefined,
      input: op.body && inputOf(run, op),
    };
  }
  return { op: id, body: body.map(instructionOf) };
}

/** Makes an action that runs only while its party is still there. */
function byParty(act) {
  return (run, action) => {
    const party = run.parties.get(action.party);
    return party.gone ? undefined : act(run, action, party);
  };
}

/** Makes an action on an order's task, which the order's buyer or seller performs. */
function onOrder(side, act) {
  return (run, action) => {
    const task = run.tasks.get(action.order);
    if (!task) return undefined;
    const { actor, provider } = run.operations.get(action.order);
    const party = run.parties.get(side === "buyer" || action.byBuyer ? actor : provider);
    return party.gone ? undefined : act(run, action, task, party);
  };
}

function postAsBuyer(route, body = {}) {
  return onOrder("buyer", (run, { kind, order }, task, buyer) =>
    run.attempt(kind, { op: order }, `POST /tasks/${task.id}/${route}`, body, buyer.asTrader),
  );
}

async function placeOrder(run, op, buyer) {
  const agreement = run.placed.get(op.deal);
  if (op.deal && !agreement) return;
  const seller = agreement ? { agreement_id: agreement.id } : { provider_agent_id: run.parties.get(op.seller).id };
  const body = { ...optionsOf(run, op), ...seller, input: inputOf(run, op), key: op.id };
  if (op.user) body.external_client = buyer.endUser;

  run.note("begun", { op: op.id });
  if (op.discovers) {
    const listing = (await run.discover({ good: op.good })).find(({ party }) => party === op.seller);
    if (!listing) return void run.note("unlisted", { op: op.id });
    body.price = listing.price ?? listing.basePrice;
  }

  run.note("priced", { op: op.id, price: agreement?.amount ?? body.price });
  const { ok, data, code, error } = await run.request("POST /tasks", body, buyer.asTrader);
  if (!ok) return void run.note("raised", { op: op.id, code, message: error.message });
  run.note("placed", { op: op.id, task: data.id });
  run.placed.set(op.id, { body, id: data.id });
  run.tasks.set(op.id, data);
}

async function submitErrand(run, op, party) {
  let team;
  if (op.body.some(({ kind }) => kind === "vote")) {
    const members = [...run.parties.values()].filter((one) => one !== party && !one.gone && !one.setup.closed);
    team = await run.ok("POST /teams", { name: op.id, members: members.map(({ id }) => id) }, party.asTrader);
    run.note("team", { op: op.id, members: members.map(({ name }) => name) });
  }

  const body = { capability: run.unique(CHORE), input: inputOf(run, op, team?.id), key: op.id };
  if (op.user) body.external_client = party.endUser;
  run.note("begun", { op: op.id });
  const { ok, data, code, error } = await run.request("POST /tasks", body, party.asDesk);
  if (ok) run.note("placed", { op: op.id, task: data.id });
  else run.note("raised", { op: op.id, code, message: error.message });
}

/** The buyer makes a signed offer, which the raw party accepts. */
async function agree(run, { id, seller: name, good, price: amount }, buyer) {
  const seller = run.parties.get(name);
  const terms = { capability: run.unique(good) };
  const signed = { session: randomUUID(), amount, terms: sha256(JSON.stringify(terms)) };
  const offer = buyer.signer.sign(statements.offer({ ...signed, agent: buyer.id, no: 1 }));
  const opening = { to_agent_id: seller.id, session_id: signed.session, amount, terms, signature: offer };
  if (seller.gone || !(await run.request("POST /negotiations", opening, buyer.asTrader)).ok) return;

  const acceptance = statements.accept({ ...signed, agent: seller.id, client: amount, provider: null });
  const body = { signature: seller.signer.sign(acceptance) };
  run.placed.set(id, await run.ok(`POST /negotiations/${signed.session}/accept`, body, seller.asTrader));
  run.note("agreed", { op: id });
}

/** The raw party works on an order. It also asks for more than it may, which the checker would find in the balances. */
async function workByHand(run, op, task, { asTrader }) {
  const send = (route, body) => run.request(route.replace(" ", ` /tasks/${task.id}/`), body, asTrader);
  const claim = await send("POST claim", {});
  if (!claim.ok) throw new Error(`the raw party cannot claim ${op.id}: ${claim.text}`);
  const { attempt } = claim.data;
  const fail = (type) => send("PUT fail", { attempt, retry: false, error: { type, message: "planned" } });
  run.note("started", { op: op.id, task: task.id });
  await send("POST renew", { attempt, charged: "50" });

  for (const { id, kind, amount } of op.body) {
    run.note("begun", { op: id });
    if (kind === "fail") return fail("Fatal");
    if (!(await send("POST renew", { attempt, charged: amount })).ok) return fail("invalid_amount");
    run.note("returned", { op: id });
  }

  run.note("finished", { op: op.id });
  await send("PUT complete", { attempt, output: "done" });
  await send("PUT complete", { attempt, output: "again" });
  await send("POST renew", { attempt, charged: op.upTo ?? "1" });
  return send("POST accept", {});
}

/** Gives one task what its handler waits for. Returns whether there was something to give. */
async function release(run, op) {
  const task = run.tasks.get(op.id);
  const party = run.parties.get(op.provider);
  if (!task || !isOpen(task) || party.gone) return false;
  if (party.isRaw) {
    await workByHand(run, op, task, party);
    return true;
  }

  const has = (type, id) => run.log.some((entry) => entry.type === type && entry.op === id);
  const wait = op.body.find(
    ({ id, kind }) => ["wait", "ask"].includes(kind) && has("begun", id) && !has("released", id),
  );
  if (!wait) return false;
  if (wait.kind === "wait") {
    await run.attempt("released", { op: wait.id }, `POST /tasks/${task.id}/events`, { name: "go", body: null });
    return true;
  }

  const { questions = [] } = await run.ok(`GET /tasks/${task.id}`, undefined, party.asTrader);
  const own = questions.filter(({ task_id = task.id }) => task_id === task.id);
  if (own.length === 0) return false;
  const answers = own.map(({ id }) => ({ question: id, value: "yes" }));
  await run.attempt("released", { op: wait.id }, `POST /tasks/${task.id}/answers`, { answers }, party.asTrader);
  return true;
}

async function empty(run, party) {
  const { available } = await run.readBalance(party);
  if (available !== "0") await run.moveMoney("debit", party, available);
}

async function erase(run, { party: name, wholeUser, sweeps, rush }) {
  const party = run.parties.get(name);
  if (party.gone === "erased") return;
  if (sweeps) await empty(run, party);

  const route = wholeUser ? `DELETE /admin/users/${party.userId}` : `DELETE /agents/${party.id}`;
  const { ok, status } = await run.attempt("erase", { party: name, wholeUser, rush }, route);
  if (!ok) return;
  party.gone = "erased";
  party.abandon();
  if (status === 202) await until(route, async () => (await run.request(route)).status === 404, GIVE_UP_MS, 1_000);
}

async function forget(run, { rush }, party) {
  for (const credential of [party.asDesk, party.asTrader]) {
    const route = `DELETE /external-clients/${party.endUser}`;
    await run.attempt("forget", { party: party.name, rush }, route, undefined, credential);
  }
}

/** Deploys a party without one of its handlers. Without `unregisters`, the server is not told. */
async function unlist(run, { handler, unregisters, byLibrary }, party) {
  const isTrigger = handler.startsWith("on:");
  if (party.isRaw && (isTrigger || !unregisters)) return;
  if (!(isTrigger ? party.triggers : party.sells).delete(handler)) return;
  const name = isTrigger ? handler : run.unique(handler);
  run.note("unlist", { party: party.name, handler, unregisters });
  if (handler === "on:note" && unregisters) run.mailboxes.add(party);

  if (unregisters && byLibrary && !party.isRaw) return party.deploy([name]);
  await party.stop();
  if (unregisters) {
    const change = isTrigger ? { handlers: { [name]: null } } : { remove_capabilities: [name] };
    await run.ok("PUT /agents/me", change, party.asTrader);
  }
  return party.deploy();
}

async function flood(run, _, party) {
  const { node } = run.world;
  run.note("flood", { party: party.name });
  for (let number = 0; number < FLOOD.strangers; number += 1) {
    const { key } = await node.agent({ owner: await node.user() });
    for (let sent = 0; sent < FLOOD.messages; sent += 1) {
      const payload = { text: randomBytes(Math.round(FLOOD.bytes / 2)).toString("hex") };
      await run.request("POST /messages", { to_agent_id: party.id, type: "note", payload }, { key });
    }
  }
}

/** @type {Record<string, (run: import("./run.mjs").MarketRun, action: object) => unknown>} */
export const ACTIONS = {
  order: byParty(placeOrder),
  errand: byParty(submitErrand),
  agree: byParty(agree),
  async revoke(run, { deal }) {
    const seller = run.parties.get(run.operations.get(deal)?.seller);
    if (!run.placed.has(deal) || seller.gone) return;
    await run.attempt(
      "revoke",
      { op: deal },
      `POST /agreements/${run.placed.get(deal).id}/withdraw`,
      {},
      seller.asTrader,
    );
  },
  /** Sends an order again with its key, as a client does that has lost the response. */
  repeat: onOrder("buyer", async (run, { order }, task, buyer) => {
    // A key expires after a day, so any skip ends it.
    const latest = run.log.findLast(({ type, op }) => type === "skip" || (type === "placed" && op === order));
    if (latest?.type !== "placed") return;
    const { data, code } = await run.request("POST /tasks", run.placed.get(order).body, buyer.asTrader);
    run.note("repeat", { op: order, isSame: data?.id === task.id, code });
  }),
  /** Lets an order, and all work below it, pass the wait that each has reached. */
  async deliver(run, { order }) {
    for (const op of run.operations.values()) {
      if (lineageOf(op).some(({ id }) => id === order)) await release(run, op);
    }
  },
  cancel: postAsBuyer("cancel"),
  accept: postAsBuyer("accept"),
  dispute: postAsBuyer("dispute", { reason: "not as ordered" }),
  relent: postAsBuyer("dispute/withdraw"),
  refund: onOrder("seller", (run, { order, amount, key, byBuyer }, task, party) => {
    const fields = { op: order, amount, key, byBuyer };
    return run.attempt("refund", fields, `POST /tasks/${task.id}/refund`, { amount, key }, party.asTrader);
  }),
  decide(run, { order, refund }) {
    const task = run.tasks.get(order);
    if (!task) return undefined;
    const amount = refund === "all" ? decimal(micros(task.price ?? 0) - micros(task.refunded ?? 0)) : refund;
    return run.attempt("decide", { op: order, amount }, `POST /admin/tasks/${task.id}/resolve`, { refund: amount });
  },
  /** The buyer's owner deletes an order, or the errand that has placed it. */
  delete: onOrder("buyer", (run, { order }, _, buyer) => {
    const { outer } = run.operations.get(order);
    const op = outer?.kind === "errand" && run.tasks.has(outer.id) ? outer.id : order;
    return run.attempt("delete", { op }, `DELETE /tasks/${run.tasks.get(op).id}`, undefined, buyer.asOwner);
  }),
  forget: byParty(forget),
  erase,
  ban: byParty(async (run, _, party) => {
    run.note("ban", { party: party.name });
    party.gone = "banned";
    await run.ok(`PUT /admin/agents/${party.id}/status`, { status: "banned" });
    party.abandon();
  }),
  reprice: byParty((run, { good, price, floor }, party) => {
    run.note("reprice", { party: party.name, good, price, floor });
    party.sells.set(good, { price, floor });
    return party.deploy();
  }),
  unlist: byParty(unlist),
  away: byParty((run, _, party) => {
    run.note("away", { party: party.name });
    return party.stop();
  }),
  back: byParty((run, _, party) => {
    run.note("back", { party: party.name });
    return party.deploy();
  }),
  empty: (run, { party }) => empty(run, run.parties.get(party)),
  fund: byParty((run, { amount }, party) => run.moveMoney("credit", party, amount)),
  flood: byParty(flood),
  pry: byParty(pry),
  search(run, { good, maxPrice, online }) {
    run.search = { good, maxPrice, online };
    run.note("search");
  },
  /**
   * The entry is written just before the clock moves. A cleanup may still run while the other markets catch up, and
   * workers react as soon as the clock has moved.
   */
  skip(run) {
    return run.world.skip(() => run.note("skip"));
  },
};

/** Takes the next step that an honest party or the operator would take to get money out of escrow. */
async function advance(run) {
  let hasActed = false;
  for (const op of run.operations.values()) hasActed = (await release(run, op)) || hasActed;
  if (hasActed) return;

  for (const [order, task] of run.tasks) {
    const { good, provider } = run.operations.get(order);
    const logged = run.log.length;
    if (task.dispute?.status === "open") await ACTIONS.decide(run, { order, refund: "0" });
    // A seller that has deployed without a handler, and has not unregistered it, keeps its orders for ever.
    if (good && isOpen(task) && !run.parties.get(provider).sells.has(good)) {
      await ACTIONS.cancel(run, { kind: "cancel", order });
    }
    hasActed ||= run.log.length > logged;
  }
  if (!hasActed) await ACTIONS.skip(run);
}

/** Brings all workers back, lets the remaining work end, and notes what the operator sees at the end. */
export async function finish(run) {
  await run.settle();
  for (const party of run.parties.values()) {
    if (!party.isRaw && !party.hasWorker) await ACTIONS.back(run, { party: party.name });
  }

  const isUnfinished = ([id, task]) =>
    task.escrow === "held" || (isOpen(task) && !run.parties.get(run.operations.get(id).provider).gone);
  await run.settle();
  for (let round = 0; round < FINISHING_ROUNDS_MAX && [...run.tasks].some(isUnfinished); round += 1) {
    await advance(run);
    await run.settle();
  }

  const failures = {};
  for (const { id, name } of [...run.parties.values()].filter(({ gone }) => gone !== "erased")) {
    failures[name] = (await run.ok(`GET /agents/${id}`)).tasks_failed;
  }
  run.note("closed", { failures });
}
