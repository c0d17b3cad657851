// Checks the log of a run against all guarantees.

import * as caughtErrors from "./caught-errors.mjs";
import * as children from "./children.mjs";
import * as cleanups from "./cleanups.mjs";
import * as dealings from "./dealings.mjs";
import * as delivery from "./delivery.mjs";
import { History } from "./history.mjs";
import * as money from "./money.mjs";
import * as output from "./output.mjs";
import * as ownership from "./ownership.mjs";
import * as progress from "./progress.mjs";
import * as replay from "./replay.mjs";
import * as undos from "./undos.mjs";
import * as warnings from "./warnings.mjs";
import * as workers from "./workers.mjs";

const GENERAL = [replay, delivery, dealings, progress, ownership, money, output, cleanups, workers];
const CHECKS = [...GENERAL, caughtErrors, children, warnings, undos].flatMap(Object.values);
/** After any other violation the work is in a state that no guarantee describes, so later findings would be noise. */
const LEAVES_WORK_INTACT = /^G[4678] /;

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

/** Whether running on could reveal nothing more. */
export const isConclusive = (violations) => violations.some(({ kind }) => !LEAVES_WORK_INTACT.test(kind));
