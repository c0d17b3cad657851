// The cases of paid work on one node. cluster.test.mjs runs them on several.

import { test } from "node:test";
import { assertSound } from "../harness/money.mjs";
import { onNodeWith } from "../harness/node.mjs";
import { HANDLER_CASES } from "./lib/handler-cases.mjs";
import { Market } from "./lib/market.mjs";
import { PAID_WORK_CASES, SETTINGS } from "./lib/paid-work-cases.mjs";

onNodeWith({ finalCheck: assertSound })("paid work", SETTINGS, (world) => {
  for (const [name, check] of Object.entries({ ...PAID_WORK_CASES, ...HANDLER_CASES }))
    test(name, async () => check(await Market.open([world.server], world.closers)));
});
