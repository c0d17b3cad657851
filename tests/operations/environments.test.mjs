// A node on other people's machines: their variables, file systems and full disks.

import assert from "node:assert/strict";
import { execFileSync, spawnSync } from "node:child_process";
import { readdirSync, statSync, writeFileSync } from "node:fs";
import { test } from "node:test";
import { list } from "../harness/admin.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { modern } from "../harness/mcp.mjs";
import { binary, cast, Server, until } from "../harness/server.mjs";
import { metric } from "../harness/streams.mjs";

async function started(t, options) {
  const server = await Server.start(options);
  t.after(() => server.end());
  return server;
}

test("a misspelt setting stops a node, an unknown variable or a short retention is a warning, and a client's variable is ignored", async (t) => {
  const server = await started(t, {
    env: { MUSTER_KEY: "a", MUSTER_AGENT_ID: "b", MUSTER_DATA_DIR: "c", MUSTER_VERSION: "d" },
    set: ["tasks.retention_ms=30s"],
  });
  assert.match(server.logs, /tasks\.retention_ms is under a day/);
  assert.match(server.logs, /idempotency key can be forgotten/);
  assert.deepEqual(server.logs.match(/MUSTER_\w+(?= is not a setting)/g).sort(), ["MUSTER_DATA_DIR", "MUSTER_VERSION"]);
  assert.match(server.logs, /did you mean MUSTER_STORE_DATA_DIR/);
  assert.match(
    (await muster(["serve"], { env: { MUSTER_STORE_ULR: "postgres://db" } })).stderr,
    /did you mean MUSTER_STORE_URL/,
  );
  assert.equal((await muster(["ready"], { env: { MUSTER_HTTP_LISTEN: `0.0.0.0:${server.port}` } })).code, 0);
});

test("backup and restore work where flock and fcntl locks interact, as on NFS and macOS", async (t) => {
  const [server, place] = [await started(t), await scratch()];
  t.after(place.remove);
  const source = `#define _GNU_SOURCE
    #include <fcntl.h>
    #include <sys/file.h>
    int flock(int file, int how) {
      struct flock whole = { .l_type = how & LOCK_UN ? F_UNLCK : F_WRLCK };
      return fcntl(file, F_OFD_SETLK, &whole);
    }`;
  execFileSync("cc", ["-shared", "-fPIC", "-x", "c", "-o", place.file("flock.so"), "-"], { input: source });
  const env = { LD_PRELOAD: place.file("flock.so") };
  for (const [name, folder] of [
    ["backup", server.dataDir],
    ["restore", place.file("restored")],
  ]) {
    const { code, stderr } = await muster([name, place.file("backup.db"), "--data-dir", folder], { env });
    assert.equal(code, 0, stderr);
  }
  assert.deepEqual(readdirSync(place.folder).sort(), ["backup.db", "flock.so", "restored"]);
});

test("on a full volume doctor fails, the node raises alerts, and a backup to standard output works", async (t) => {
  const [volume, place] = [await scratch(), await scratch()];
  t.after(place.remove);
  const mounted = spawnSync("mount", ["-t", "tmpfs", "-o", "size=32m,mode=700", "tmpfs", volume.folder]);
  if (mounted.status !== 0) {
    await volume.remove();
    return t.skip(`mounting a file system needs root: ${String(mounted.error ?? mounted.stderr).split("\n")[0]}`);
  }
  const server = await Server.start({ dataDir: volume.folder, set: ["alerts.every_ms=100"] });
  t.after(() => server.end().then(() => (execFileSync("umount", ["-l", volume.folder]), volume.remove())));
  const { client } = await cast(server);
  assert.throws(() => writeFileSync(volume.file("ballast"), Buffer.alloc(32 << 20)), /ENOSPC/);
  assert.match((await muster(["doctor", "--data-dir", volume.folder])).stdout, /fail +store.*0 MiB free/);
  const operator = { token: server.adminToken };
  await until("both alerts are critical", async () => {
    // Writes go on while the write-ahead log has room.
    await server.request("POST", "/api/v1/tasks", {
      key: client.key,
      body: { capability: "a", input: "x".repeat(500_000) },
    });
    const critical = (await list(server, operator, "alerts")).filter(({ severity }) => severity === "critical");
    return ["disk_full", "store_failing"].every((type) => critical.some((alert) => alert.type === type));
  });
  assert.match((await server.request("GET", "/metrics")).text, /^muster_store_free_bytes\S* \d{1,6}$/m);
  execFileSync("sh", ["-c", '"$0" backup - --data-dir "$1" > "$2"', binary(), volume.folder, place.file("backup.db")], {
    env: { TMPDIR: place.folder },
  });
  assert.deepEqual([readdirSync(place.folder), statSync(place.file("backup.db")).size > 0], [["backup.db"], true]);
  return assert.equal(
    (await muster(["restore", place.file("backup.db"), "--data-dir", place.file("restored")])).code,
    0,
  );
});

test("an MCP worker that waits for a task is not counted as a slow answer", async (t) => {
  const server = await started(t);
  const agent = await server.agent();
  const before = await metric(server, "muster_http_request_seconds_count");
  await modern(server, agent, "tools/call", { name: "claim_task", arguments: { wait_seconds: 1 } });
  // The one is the request for the metric.
  assert.equal((await metric(server, "muster_http_request_seconds_count")) - before, 1);
});
