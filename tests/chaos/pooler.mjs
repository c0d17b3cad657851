// PgBouncer in front of a PostgreSQL server on loopback.

import { chmodSync, mkdtempSync, rmSync, writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";
import { freePort } from "../harness/server.mjs";
import { Child, find } from "./child.mjs";
import { listens } from "./services.mjs";

/** Each transaction gets another connection, and finds nothing that an earlier one has left. */
export const TRANSACTION_MODE = ["pool_mode = transaction", "server_round_robin = 1", "server_reset_query_always = 1"];

export async function startPooler(serverUrl, settings = TRANSACTION_MODE) {
  const url = new URL(serverUrl);
  const port = await freePort();
  const folder = mkdtempSync(path.join(os.tmpdir(), "muster-pooler-"));
  chmodSync(folder, 0o755);
  const [users, ini, log] = ["users", "ini", "log"].map((name) => path.join(folder, name));
  const lines = [
    "listen_addr = 127.0.0.1",
    `listen_port = ${port}`,
    "unix_socket_dir =",
    "auth_type = scram-sha-256",
    `auth_file = ${users}`,
    ...settings,
  ];
  writeFileSync(users, `"${url.username}" "${url.password}"\n`);
  writeFileSync(
    ini,
    `[databases]\n* = host=${url.hostname} port=${url.port}\n[pgbouncer]\nmax_client_conn = 1000\nserver_idle_timeout = 3\n${lines.join("\n")}\n`,
  );
  const child = new Child({
    name: "pgbouncer",
    command: find("pgbouncer"),
    args: [ini],
    user: process.getuid() === 0 ? "postgres" : null,
    log,
  });
  await child.until("listens", () => listens({ address: "127.0.0.1", port }));
  url.host = `127.0.0.1:${port}`;
  return { url: url.href, close: () => child.end("SIGKILL").then(() => rmSync(folder, { recursive: true })) };
}
