// Checks the log of a market against all guarantees.

import { explainUnseenEnds, predictAccounts } from "./accounts.mjs";
import * as boundary from "./boundary.mjs";
import * as discovery from "./discovery.mjs";
import * as endings from "./endings.mjs";
import { Model } from "./model.mjs";
import * as money from "./money.mjs";
import * as orders from "./orders.mjs";
import * as refunds from "./refunds.mjs";
import * as waits from "./waits.mjs";

/** The checks for each type of entry. They run after the model has taken in the entry. */
const CHECKS = {
  settled: [
    ...[waits.openTasks, waits.messages, endings.endings, endings.deletions, boundary.cleanups],
    ...[orders.refusals, orders.prices, orders.duplicates, discovery.search],
    ...[money.unpaidPrices, money.purchases, money.charges, money.heldPayments, money.balances],
  ],
  delete: [money.erasure],
  forget: [money.erasure],
  erase: [money.erasure],
  refund: [refunds.request],
  dispute: [refunds.request],
  relent: [refunds.request],
  decide: [refunds.request],
  accept: [refunds.request],
  repeat: [orders.repeat],
  revoke: [orders.revoke],
  pried: [boundary.prying],
  closed: [money.emptyEscrow, endings.reputations],
  ledger: [money.ledger],
};
/** After any other violation the market is in a state that the model does not describe, so later findings would be noise. */
const LEAVES_MARKET_INTACT = /^M3 |^M6 a party (read|saw) |^M7 a seller|^M8 a (search|seller is online)/;

/** Whether running on could reveal nothing more. */
export const isConclusive = (violations) => violations.some(({ kind }) => !LEAVES_MARKET_INTACT.test(kind));

function follow(market, log) {
  const model = new Model(market);
  const violations = [];
  for (const [index, fields] of log.entries()) {
    const entry = { ...fields, index };
    model.apply(entry);
    if (entry.type === "settled") explainUnseenEnds(model);

    for (const one of CHECKS[entry.type] ?? []) {
      for (const found of one(model, entry)) {
        if (!violations.some(({ kind }) => kind === found.kind)) violations.push({ ...found, index });
      }
    }
    if (isConclusive(violations)) break;
  }
  return { model, violations };
}

/** @returns {import("./model.mjs").Violation[]} The first violation of each kind, the earliest first. */
export const check = (market, log) => follow(market, log).violations;

/** The fees that the platform should have earned in a market, in millionths. */
export const feesOf = (market, log) => predictAccounts(follow(market, log).model).fees;
