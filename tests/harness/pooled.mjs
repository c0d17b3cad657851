// Runs a command for which TEST_MUSTER_STORE_URL, and the database of every cluster, is behind PgBouncer in transaction mode.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { startPooler } from "../chaos/pooler.mjs";

const pooler = await startPooler(process.env.TEST_MUSTER_STORE_URL);
const env = { ...process.env, TEST_MUSTER_STORE_URL: pooler.url, TEST_POOLED: "1" };
const [code] = await once(spawn(process.argv[2], process.argv.slice(3), { env, stdio: "inherit" }), "exit");
await pooler.close();
process.exit(code ?? 1);
