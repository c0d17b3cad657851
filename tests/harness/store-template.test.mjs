// Most tests run on a copy of the store template, so a copy must not differ from a new store.

import assert from "node:assert/strict";
import { test } from "node:test";
import { scratch } from "./cli.mjs";
import { Server } from "./server.mjs";
import { createStoreTemplate } from "./store-template.mjs";
import { query } from "./stored.mjs";

const SHAPE = `SELECT sql FROM sqlite_schema UNION SELECT key FROM meta WHERE key <> 'checked_at'
  UNION SELECT auto_vacuum || journal_mode || user_version FROM pragma_auto_vacuum, pragma_journal_mode, pragma_user_version`;

test("a copy of the template has the schema and settings of a new store, and its own key", async (t) => {
  const [home, servers] = [await scratch(), []];
  t.after(() => Promise.all(servers.map((server) => server.end())).then(home.remove));
  await createStoreTemplate(home.file("muster.db"));
  await query({ dataDir: home.folder, launch: { env: {} } }, "PRAGMA application_id = 1");
  process.env.TEST_STORE_TEMPLATE = home.file("muster.db");
  for (const dataDir of [home.file("new"), undefined, undefined]) servers.push(await Server.start({ dataDir }));
  const distinct = async (sql) => new Set(await Promise.all(servers.map((server) => query(server, sql)))).size;
  assert.equal(await distinct(SHAPE), 1);
  assert.equal(await distinct("SELECT hex(value) FROM meta WHERE key = 'server_seed'"), 3);
  assert.equal(await distinct("PRAGMA application_id"), 2, "only the copies have the template's mark");
});
