// An asynchronous standby that lacks the last commits takes over. The loss is reported, and no number is issued twice.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { mkdtemp } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { promisify } from "node:util";
import { Child } from "../chaos/child.mjs";
import { lossyFailover } from "../chaos/standby.mjs";
import { list } from "../harness/admin.mjs";
import { muster } from "../harness/cli.mjs";
import { Chat } from "../harness/conversations.mjs";
import { client, Hosting } from "../harness/hosting.mjs";
import { until } from "../harness/server.mjs";
import { CERTAIN_LOSS, lossMetric, POSSIBLE_LOSS, RESTORED, startWithClaimedTask } from "./lib/own-postgres.mjs";

const run = promisify(execFile);

async function alertTypes(server) {
  const alerts = await list(server, { token: server.adminToken }, "alerts");
  return alerts.map(({ type }) => type).filter((type) => type.startsWith("commits_"));
}

/** Reads one number from the node's database. */
async function storedNumber({ psql, address, port }, query) {
  const { stdout } = await run(psql, ["-XAt", "-c", query, `postgres://app:pw@${address}:${port}/app`]);
  return Number(stdout);
}

for (const [route, options] of [
  ["a list of hosts", { hasSparePort: true }],
  ["PgBouncer", { isPooled: true }],
]) {
  test(`a node that connects through ${route} reports that its commits were lost`, async (t) => {
    const { postgres, network, server, fleet, sendMessage } = await startWithClaimedTask(t, options);
    const highestSeq = () => storedNumber(postgres, "SELECT max(seq) FROM messages");
    const version = () => storedNumber(postgres, "SELECT max(version) FROM conversations");
    const chat = new Chat(fleet);
    await chat.send("first");

    const lost = {};
    await lossyFailover(postgres, network, async () => {
      // PostgreSQL logs a sequence only once in 32 numbers.
      for (let count = 0; count < 40; count++) assert.ok((await sendMessage()).status < 300);
      lost.task = await chat.send("second");
      lost.seq = await highestSeq();
      lost.version = await version();
    });
    if (options.isPooled) await postgres.launch();

    await until("the metric shows the loss", async () => (await lossMetric(server, "certain")) === 1);
    assert.match(server.logs, CERTAIN_LOSS);
    assert.deepEqual(await alertTypes(server), ["commits_lost"]);
    assert.equal((await fleet.ask(fleet.client, `GET /${lost.task.id}`)).status, 404);

    assert.ok((await sendMessage()).status < 300);
    assert.ok((await highestSeq()) > lost.seq);
    await until("the conversation's version is raised", async () => (await version()) > lost.version);

    await server.kill();
    await server.startAgain();
    await until("the restarted node shows the loss", async () => (await lossMetric(server, "certain")) === 1);
    assert.doesNotMatch(server.logs, RESTORED);
  });
}

test("a hosted agent does not save on top of lost changes, but returns to its stored database", async (t) => {
  const { postgres, network, server, fleet } = await startWithClaimedTask(t, { hasSparePort: true });
  const hosting = await Hosting.start(server, fleet.client, { file: "durable.mjs" });
  t.after(() => hosting.kill());
  const notebook = client(server, "notebook", "notes");
  t.after(() => notebook.close());
  await until("the agent greets", () => notebook.identified);
  await notebook.call("add", ["kept"]);

  // This note fills many pages, which a later save would not repeat.
  await lossyFailover(postgres, network, () => notebook.call("addAll", [["lost"]]));
  await until("the node has checked the new server", () => CERTAIN_LOSS.test(server.logs));
  await assert.rejects(notebook.call("add", ["interrupted"]));
  await notebook.call("add", ["later"]);

  assert.deepEqual(await notebook.call("texts"), ["kept", "later"]);
  assert.deepEqual(await notebook.call("query", ["PRAGMA integrity_check"]), [["ok"]]);
});

test("without a surviving witness, the loss is reported as possible", async (t) => {
  const { postgres, network, server } = await startWithClaimedTask(t, { hasSparePort: true });
  await server.stop();
  await lossyFailover(postgres, network, 0);
  await server.startAgain();

  await until("the metric shows a possible loss", async () => (await lossMetric(server, "possible")) === 1);
  assert.equal(await lossMetric(server, "certain"), 0);
  assert.match(server.logs, POSSIBLE_LOSS);
  assert.deepEqual(await alertTypes(server), ["commits_possibly_lost"]);
});

test("muster doctor says whether the standbys are synchronous", async (t) => {
  const { postgres, url, server } = await startWithClaimedTask(t);
  await server.kill();
  const diagnose = async () => (await muster(["doctor"], { env: { MUSTER_STORE_URL: url } })).stdout;
  assert.match(await diagnose(), /shows no standby/);

  // To the primary, a program that only receives the log is a standby like any other.
  const receiver = new Child({
    name: "pg_receivewal",
    command: path.join(path.dirname(postgres.server), "pg_receivewal"),
    args: ["--synchronous", "--directory", await mkdtemp(path.join(postgres.place, "wal-")), "--dbname", postgres.url],
    log: postgres.log,
  });
  t.after(() => receiver.end("SIGKILL"));
  await until("the standby is connected", async () => (await postgres.query("TABLE pg_stat_replication")).length > 0);
  assert.match(await diagnose(), /standbys are asynchronous/);

  await postgres.query("ALTER SYSTEM SET synchronous_standby_names = '*'");
  await postgres.query("SELECT pg_reload_conf()");
  assert.match(await diagnose(), /commits wait for a synchronous standby/);
});
