// Checks the log of a run against all guarantees.

import * as approvals from "./approvals.mjs";
import * as caughtErrors from "./caught-errors.mjs";
import * as cleanups from "./cleanups.mjs";
import * as dealings from "./dealings.mjs";
import * as delivery from "./delivery.mjs";
import * as effects from "./effects.mjs";
import { History } from "./history.mjs";
import * as holds from "./holds.mjs";
import * as money from "./money.mjs";
import * as output from "./output.mjs";
import * as ownership from "./ownership.mjs";
import * as progress from "./progress.mjs";
import * as replay from "./replay.mjs";
import * as stops from "./stops.mjs";
import * as trees from "./trees.mjs";
import * as undos from "./undos.mjs";
import * as warnings from "./warnings.mjs";
import * as workers from "./workers.mjs";

const GENERAL = [effects, approvals, replay, delivery, dealings, progress, ownership, money, output, cleanups, workers];
const CHECKS = [...GENERAL, caughtErrors, warnings, stops, holds, undos, trees].flatMap(Object.values);
/** These checks report what is overdue. */
const AWAITED = [cleanups.submissions, trees.openDescendants, holds.endsOfHolds];
/** After any other violation the work is in a state that no guarantee describes, so later findings would be noise. */
const LEAVES_WORK_INTACT = /^G(4|6|7|8|15) /;

/** @returns {import("./history.mjs").Violation[]} The first violation of each kind, the earliest first. */
export function check(scenario, log) {
  const history = new History(scenario, log);
  const byKind = new Map();
  for (const found of CHECKS.flatMap((one) => [...one(history)]).sort((a, b) => a.index - b.index)) {
    if (!byKind.has(found.kind)) byKind.set(found.kind, found);
    if (!LEAVES_WORK_INTACT.test(found.kind)) break;
  }
  return [...byKind.values()];
}

/** Whether the snapshot at the end of a log lacks something that the server may still do. */
export function awaitsServer(scenario, log) {
  const history = new History(scenario, log);
  const violations = AWAITED.flatMap((one) => [...one(history)]);
  return violations.some(({ isOverdue, index }) => isOverdue && index === log.length - 1);
}

/** Whether running on could reveal nothing more. */
export const isConclusive = (violations) => violations.some(({ kind }) => !LEAVES_WORK_INTACT.test(kind));
