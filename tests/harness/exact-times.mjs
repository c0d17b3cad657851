// Times that are asserted only on an idle machine.

import assert from "node:assert/strict";
import { PATIENCE_MS } from "./server.mjs";

/** Set by scripts/bench, which has the machine to itself. */
export const IS_EXACT = Boolean(process.env.TEST_EXACT_TIMES);

/** A promised time. Only scripts/bench has the idle machine to hold Muster to it; elsewhere the thing only has to happen. */
export const promised = (ms) => (IS_EXACT ? ms : Math.max(5 * ms, PATIENCE_MS));

/** Holds a measured time to its promise under scripts/bench. A machine that runs other tests promises no time. */
export function assertOnTime(ms, promisedMs) {
  if (IS_EXACT) assert.ok(ms < promisedMs, `${ms} ms, and ${promisedMs} are promised`);
}
