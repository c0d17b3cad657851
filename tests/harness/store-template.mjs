// Creates an empty embedded store for nodes to copy, because migrations take three quarters of a new node's start.
// A test that passes its own `dataDir` to `Server.start` still runs the migrations.

import { chmod } from "node:fs/promises";
import { Server } from "./server.mjs";
import { query } from "./stored.mjs";

/** Writes the store to `file`. `Server.start` copies the file that TEST_STORE_TEMPLATE names. */
export async function createStoreTemplate(file) {
  const server = await Server.start({ env: { MUSTER_STORE_URL: undefined } });
  try {
    await server.kill();
    // Each node must generate its own signing key.
    await query(server, "DELETE FROM meta WHERE key <> 'oldest_release'");
    await query(server, `VACUUM INTO '${file.replaceAll("'", "''")}'`);
    await chmod(file, 0o600);
  } finally {
    await server.end();
  }
}
