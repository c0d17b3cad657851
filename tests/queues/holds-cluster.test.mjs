// Held tasks whose parties are at two nodes.

import { describe, test } from "node:test";
import { onCluster } from "../harness/cluster.mjs";
import { Fleet } from "../harness/queues.mjs";
import { ROOMY } from "../harness/streams.mjs";
import { HOLD_CASES } from "./lib/hold-cases.mjs";

describe("held tasks on a cluster", () => {
  const world = onCluster({ count: 2, balancer: false, set: [...ROOMY, "alerts.every_ms=100"] });

  for (const [name, check] of Object.entries(HOLD_CASES))
    test(name, async (t) => check(await Fleet.make(world.one, world.open), { at: world.two }, t));
});
