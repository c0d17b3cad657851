// A node on a PostgreSQL of its own, for tests that read that database's log.

import { forget, runFolder } from "../chaos/folders.mjs";
import { Loopback } from "../chaos/network.mjs";
import { Postgres } from "../chaos/services.mjs";
import { Server } from "./server.mjs";
import { ROOMY } from "./streams.mjs";

/** `settings` are PostgreSQL's, and `set` the node's. `stop` first calls the functions that were added to `open`. */
export async function startOnOwnPostgres(name, settings, set = []) {
  const folder = runFolder(name);
  const network = new Loopback();
  const postgres = await Postgres.start({ host: await network.host("postgres"), network, folder });
  await postgres.query(settings.map((setting) => `ALTER ROLE muster SET ${setting}`).join(";"));
  const server = await Server.start({ set: [...ROOMY, ...set], env: { MUSTER_STORE_URL: postgres.url } });
  const open = [];
  const stop = async () => {
    open.forEach((close) => close());
    await server.end();
    await postgres.close();
    forget(folder);
  };
  return { postgres, server, open, stop };
}
