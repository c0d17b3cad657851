// A distributed store in the Citus cluster whose coordinator TEST_CITUS_URL names. Tests neither start nor break that cluster.

import { execFile } from "node:child_process";
import { promisify } from "node:util";
import { binary } from "../harness/server.mjs";

const run = promisify(execFile);

export class Citus {
  schema = `test_${process.pid}_${Date.now()}`;

  static async start() {
    if (!process.env.TEST_CITUS_URL) throw new Error("TEST_CITUS_URL must name the coordinator of a Citus cluster");
    const citus = new Citus();
    const url = new URL(process.env.TEST_CITUS_URL);
    url.searchParams.set("options", `-csearch_path=${citus.schema}`);
    citus.url = url.href;
    await run(binary(), ["store", "distribute"], { env: { MUSTER_STORE_URL: citus.url } });
    return citus;
  }

  async query(sql, ms = 60_000) {
    const { stdout } = await run("psql", ["-XqAt", "-F", "\t", "-c", sql, this.url], {
      timeout: ms,
      maxBuffer: 2 ** 30,
    });
    return stdout
      .split("\n")
      .filter(Boolean)
      .map((line) => line.split("\t"));
  }

  close() {
    return this.query(`DROP SCHEMA ${this.schema} CASCADE`);
  }
}
