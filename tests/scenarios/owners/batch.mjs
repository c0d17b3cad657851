// Runs markets at the same time on new nodes, and checks each.

import { World } from "../lib/world.mjs";
import { check, feesOf } from "./checker/check.mjs";
import { Hosts } from "./hosts.mjs";
import { FEE_BPS, QUOTA_BYTES } from "./market.mjs";
import { MarketRun } from "./run.mjs";

const SETTINGS = [
  `ledger.platform_fee_bps=${FEE_BPS}`,
  `limits.stored_bytes_per_owner_max=${QUOTA_BYTES}`,
  // The workers of banned and erased agents all fail to authenticate from one address.
  "limits.auth_failures_per_ip={tokens=1000000,period_ms=1000,burst=1000000}",
];

/** The audit and the fees belong to the whole batch, so they say something only if each market has ended well. */
async function noteLedger(world, results) {
  const read = (path) => world.node.ok("GET", `/api/v1/admin/ledger${path}`, { token: world.node.adminToken });
  const hasEndedWell = ({ log }) => log.at(-1).type === "closed";
  if (!results.every(hasEndedWell)) return;

  let predictedFees = 0;
  for (const { scenario, log } of results) predictedFees += feesOf(scenario, log);
  const entry = { type: "ledger", audit: await read("/audit"), totals: await read(""), predictedFees };
  for (const { log } of results) log.push(entry);
}

/**
 * A result has `error` if the test itself broke down. With `wanted`, a run ends at the first violation of that kind.
 *
 * @param {import("./market.mjs").Market[]} markets
 * @param {"embedded" | "postgres" | "cluster"} shape
 * @param {{ wanted?: string, checkout?: import("../lib/release.mjs").Checkout }} [options]
 */
export async function runMarkets(markets, shape, { wanted, checkout } = {}) {
  const world = await World.start(shape, checkout, SETTINGS);
  const hosts = new Hosts(world);
  try {
    const { key } = await world.node.agent({ owner: await world.node.user() });
    async function play(scenario) {
      const log = await world.host(() => new MarketRun({ world, hosts, shopper: { key } }, scenario, wanted).play());
      return { scenario, shape, log, error: log.find(({ type }) => type === "error")?.message };
    }

    const results = await Promise.all(markets.map(play));
    await noteLedger(world, results);
    for (const result of results) result.violations = result.error ? [] : check(result.scenario, result.log);
    return { results, nodeKills: world.nodeKills };
  } finally {
    await hosts.close();
    await world.close();
  }
}
