// Runs scenarios at the same time on new nodes, and checks each.

import { check, isConclusive } from "../checker/check.mjs";
import { Run } from "./run.mjs";
import { World } from "./world.mjs";

/**
 * A result has `error` if the test itself broke down. With `wanted`, a run ends at the first violation of that kind.
 *
 * @param {import("./scenario.mjs").Scenario[]} scenarios
 * @param {"embedded" | "postgres" | "cluster"} shape
 * @param {{ wanted?: string, checkout?: import("./release.mjs").Checkout }} [options]
 */
export async function runBatch(scenarios, shape, { wanted, checkout } = {}) {
  const world = await World.start(shape, checkout);
  async function play(scenario) {
    const isDecided = (log) => {
      const violations = check(scenario, log);
      return isConclusive(violations) || violations.some(({ kind }) => kind === wanted);
    };
    const log = await world.host(() => new Run(world, scenario, isDecided).play());
    const error = log.find(({ type }) => type === "error")?.message;
    return { scenario, shape, log, error, violations: error ? [] : check(scenario, log) };
  }
  try {
    return { results: await Promise.all(scenarios.map(play)), nodeKills: world.nodeKills };
  } finally {
    await world.close();
  }
}
