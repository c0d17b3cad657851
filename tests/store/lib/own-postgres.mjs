// A PostgreSQL server that a test may fail over, restore or upgrade, and a node on it.

import { forget, runFolder } from "../../chaos/folders.mjs";
import { Loopback } from "../../chaos/network.mjs";
import { startPooler } from "../../chaos/pooler.mjs";
import { Postgres } from "../../chaos/services.mjs";
import { Fleet } from "../../harness/queues.mjs";
import { Server } from "../../harness/server.mjs";
import { metric } from "../../harness/streams.mjs";

export const RESTORED = /the store was restored from a backup/;
export const CERTAIN_LOSS = /the database has lost commits/;
export const POSSIBLE_LOSS = /cannot tell whether writes were lost.*muster store mark-restored/;
export const NO_LOSS = /every node has found its last commits/;

/**
 * Starts PostgreSQL and a node, on which a worker claims a task. The node's role is not a superuser.
 *
 * With `hasSparePort`, a promoted standby keeps running on a port of its own, which the node's URL lists too.
 */
export async function startWithClaimedTask(t, { hasSparePort = false, isPooled = false } = {}) {
  const folder = runFolder("failover");
  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
  t.after(() => postgres.close().then(() => forget(folder)));
  await postgres.query("ALTER SYSTEM SET fsync = off");
  // Standbys commonly have this setting too. The archive can be empty, because a base backup has all the WAL it needs.
  await postgres.query("ALTER SYSTEM SET restore_command = 'false'");
  await postgres.query("CREATE ROLE app LOGIN PASSWORD 'pw'");
  await postgres.query("CREATE DATABASE app OWNER app");

  const hosts = [`${postgres.address}:${postgres.port}`];
  if (hasSparePort) {
    postgres.sparePort = await network.port();
    hosts.push(`${postgres.address}:${postgres.sparePort}`);
  }
  let url = `postgres://app:pw@${hosts.join(",")}/app`;
  if (isPooled) {
    const pooler = await startPooler(url, ["pool_mode = transaction", "server_login_retry = 0.2"]);
    t.after(() => pooler.close());
    url = pooler.url;
  }

  const server = await Server.start({ env: { MUSTER_STORE_URL: url } });
  t.after(() => server.end());

  const fleet = await Fleet.make(server, []);
  const worker = await fleet.agent();
  const task = await fleet.give();
  const { attempt } = await fleet.ok(worker, `POST /${task.id}/claim`, { lease_ms: 600_000 });
  const renewClaim = (more) => fleet.ask(worker, `POST /${task.id}/renew`, { attempt, ...more });
  const sendMessage = () => {
    const body = { to_agent_id: worker.id, type: "note", payload: {} };
    return server.request("POST", "/api/v1/messages", { key: fleet.client.key, body });
  };
  return { postgres, network, url, server, fleet, task, renewClaim, sendMessage };
}

/** The value of the node's gauge for a `certain` or a `possible` loss of commits. */
export const lossMetric = (server, certainty) => metric(server, `muster_store_commits_lost{certainty="${certainty}"}`);
