// What a node alone keeps on its disk: who may read it, how it is copied while the node works, and what is said while it is opened.

import assert from "node:assert/strict";
import { execFile, spawn } from "node:child_process";
import {
  chmodSync,
  existsSync,
  mkdtempSync,
  readdirSync,
  readFileSync,
  rmSync,
  statSync,
  writeFileSync,
} from "node:fs";
import os from "node:os";
import path from "node:path";
import { after, test } from "node:test";
import { promisify } from "node:util";
import { gzipSync } from "node:zlib";
import { trackServers } from "../harness/cleanup.mjs";
import { Chat } from "../harness/conversations.mjs";
import { Terminal } from "../harness/manual.mjs";
import { Fleet } from "../harness/queues.mjs";
import { binary, cast, freePort, leniently, sleep, until } from "../harness/server.mjs";
import { log } from "../harness/streams.mjs";

const run = promisify(execFile);
const place = mkdtempSync(path.join(os.tmpdir(), "muster-files-"));
const servers = trackServers();
after(() => rmSync(place, { recursive: true, force: true }));

const EMBEDDED = { MUSTER_STORE_URL: undefined };
const mode = (file) => statSync(file).mode & 0o777;

const start = (dataDir, more = {}) => servers.start({ dataDir, env: { ...EMBEDDED, ...more } });

const muster = (...words) => run(binary(), words, { env: { PATH: process.env.PATH }, timeout: leniently(10_000) });

test("nobody else on the machine reads the files of a store, new or old", async () => {
  const folder = path.join(place, "private");
  const server = await start(folder);
  await cast(server);
  const others = () => readdirSync(folder).filter((name) => mode(path.join(folder, name)) & 0o077);
  assert.ok(readdirSync(folder).includes("muster.db-wal"));
  assert.deepEqual([others(), mode(folder)], [[], 0o700]);
  // As nodes of before left them.
  await server.kill();
  for (const name of readdirSync(folder)) chmodSync(path.join(folder, name), 0o644);
  chmodSync(folder, 0o755);
  await server.startAgain();
  assert.deepEqual([others(), mode(folder)], [[], 0o700]);
});

test("a backup beside a busy node has all that was acknowledged before, and another node goes on from it", async () => {
  const [folder, file, other] = ["busy", "backup.db", "restored"].map((name) => path.join(place, name));
  const server = await start(folder);
  const { client, provider } = await cast(server);
  const tasks = await Promise.all(Array.from({ length: 6 }, () => server.task(client, provider)));
  const acknowledged = tasks.map(() => 0);
  let busy = true;
  const producing = tasks.map(async (task, n) => {
    while (busy) {
      const { status, data } = await server.emit(task, provider, `chunk ${acknowledged[n] + 1} ${"x".repeat(1_000)}`);
      // Within its rate; what is refused is nobody's loss.
      if (status === 202) acknowledged[n] = data.seq;
      else await sleep(20);
    }
  });
  await until("every stream has something", () => acknowledged.every((seq) => seq > 20));
  const before = [...acknowledged];
  const said = await muster("backup", file, "--data-dir", folder);
  assert.match(said.stdout, /backup\.db/);
  assert.ok(
    acknowledged.some((seq, n) => seq > before[n]),
    "the node worked meanwhile",
  );
  assert.equal(mode(file), 0o600);
  const { stdout } = await run(binary(), ["backup", "-", "--data-dir", folder], {
    env: { PATH: process.env.PATH },
    encoding: "buffer",
    maxBuffer: 2 ** 28,
  });
  assert.equal(stdout.subarray(0, 15).toString(), "SQLite format 3");
  busy = false;
  await Promise.all(producing);
  await assert.rejects(muster("backup", file, "--data-dir", folder), /--overwrite/);
  await assert.rejects(muster("restore", file, "--data-dir", folder, "--overwrite"), /in use/);

  const advice = (await muster("restore", file, "--data-dir", other)).stdout;
  // What the backed-up store's operator had is nowhere in the new folder.
  assert.match(advice, /operator-token.*MUSTER_ADMIN_TOKEN/s);
  assert.match(advice, /revoke the keys.*erase again/s);
  await assert.rejects(muster("restore", file, "--data-dir", other), /--overwrite/);
  const restored = await start(other);
  for (const [n, task] of tasks.entries()) {
    const seqs = [];
    for (let more = true; more;) {
      const part = await restored.ok("GET", `/api/v1/tasks/${task.id}/stream?after=${seqs.length}`, {
        key: client.key,
      });
      seqs.push(...part.chunks.map((chunk) => chunk.seq));
      more = part.more;
    }
    assert.deepEqual(
      seqs,
      seqs.map((_, index) => index + 1),
    );
    assert.ok(seqs.length >= before[n], `${seqs.length} of ${before[n]}`);
    const next = await restored.emit(task, provider, "it goes on");
    assert.equal(next.error.code, "CLAIM_LOST", "the provider cannot continue after the lost chunks");
  }
});

test("after a restore, a device is told to load its conversation again, however far that has come since", async (t) => {
  const [folder, file] = ["chatting", "chatting.db"].map((name) => path.join(place, name));
  const server = await start(folder);
  const fleet = await Fleet.make(server, []);
  t.after(() => Promise.all(fleet.open.map((close) => close())));
  const chat = new Chat(fleet);
  await chat.send("kept");
  await muster("backup", file, "--data-dir", folder);
  await chat.send("lost");
  const { version } = await chat.ok("GET");
  await server.kill();
  await muster("restore", file, "--data-dir", folder, "--overwrite");
  await server.startAgain();
  for (const message of ["new", "newer"]) await chat.send(message);
  const events = await chat.events({ lastEventId: `${version}` });
  assert.equal(await until("an event", () => events.names()[0]), "conversation.reset");
});

test("Litestream's replica restores a store, as the manual shows", async (t) => {
  const terminal = await Terminal.open();
  t.after(() => terminal.close());
  const [replicate, restore] = await terminal.examples("docs/backup.md", "Continuous backup");
  const server = await start(terminal.home.file("muster-data"));
  const { client, provider, task } = await cast(server);
  await terminal.paste(replicate);
  async function emitAndReplicate(content) {
    await server.emit(task, provider, content);
    const probe = terminal.home.file("probe.db");
    await until(
      `the replica has ${content}`,
      async () => {
        rmSync(probe, { force: true });
        await run("litestream", [
          "restore",
          "-if-replica-exists",
          "-o",
          probe,
          `file://${terminal.home.file("replica")}`,
        ]);
        return existsSync(probe) && readFileSync(probe).includes(`"content":"${content}"`);
      },
      undefined,
      500,
    );
  }
  await emitAndReplicate("one");
  // An erasure empties the write-ahead log, which Litestream is reading.
  const erased = await server.task(client, provider);
  await server.ok("PUT", `/api/v1/tasks/${erased.id}/complete`, { key: provider.key, body: {} });
  await server.ok("DELETE", `/api/v1/tasks/${erased.id}`, { key: client.key });
  await emitAndReplicate("two");
  await server.kill();
  await terminal.paste(`kill $!; wait $!\nrm -r muster-data\n${restore}`);

  const restored = await start(terminal.home.file("restored"));
  const contents = (await log(restored, client, task)).map(({ content }) => content);
  assert.deepEqual(contents, ["one", "two"]);
  assert.equal((await restored.request("GET", `/api/v1/tasks/${erased.id}`, { key: client.key })).status, 404);
});

test("backup refuses a store in PostgreSQL, and names pg_dump", async () => {
  const env = { PATH: process.env.PATH, MUSTER_STORE_URL: "postgres://nobody@127.0.0.1:1/none" };
  await assert.rejects(run(binary(), ["backup", path.join(place, "none")], { env }), /pg_dump/);
});

test("a token that the node makes is in a file, and not in what it prints", async () => {
  const folder = path.join(place, "first");
  const server = await start(folder, { MUSTER_ADMIN_TOKEN: undefined });
  const file = path.join(folder, "operator-token");
  await until("it says where", () => server.logs.includes(file));
  const token = readFileSync(file, "utf8").trim();
  assert.match(token, /^op_\w{43}$/);
  assert.equal(mode(file), 0o600);
  assert.ok(!server.logs.includes(token));
  await server.ok("GET", "/api/v1/admin/users", { token });
});

const HOLD = `
import sqlite3, sys
store = sqlite3.connect(sys.argv[1], isolation_level=None)
store.execute("BEGIN IMMEDIATE")
print("held", flush=True)
sys.stdin.read()
`;

test("while its store is opened a node says that it lives and starts, and requests wait", async () => {
  const folder = path.join(place, "slow");
  const first = await start(folder);
  await first.stop();
  // Somebody else writes to the store, so that the node cannot yet.
  const holder = spawn("python3", ["-c", HOLD, path.join(folder, "muster.db")], { stdio: ["pipe", "pipe", "inherit"] });
  await new Promise((resolve) => holder.stdout.once("data", resolve));
  const port = await freePort();
  const url = `http://127.0.0.1:${port}`;
  const node = spawn(binary(), ["serve", "--listen", `127.0.0.1:${port}`, "--data-dir", folder], {
    env: { PATH: process.env.PATH, MUSTER_ADMIN_TOKEN: "op_test_operator_token" },
    stdio: "ignore",
  });
  try {
    const get = (target) => fetch(url + target, { headers: { authorization: "Bearer op_test_operator_token" } });
    await until("it answers", () =>
      get("/live").then(
        (answer) => answer.ok,
        () => false,
      ),
    );
    const startup = await get("/startup");
    assert.deepEqual([startup.status, (await startup.json()).data.status], [200, "starting"]);
    const ready = await get("/ready");
    assert.deepEqual([ready.status, (await ready.json()).errors[0].code], [503, "STARTING"]);
    let answered = false;
    const waiting = get("/api/v1/admin/users").then((answer) => {
      answered = true;
      return answer.status;
    });
    await sleep(300);
    assert.equal(answered, false);
    holder.stdin.end();
    assert.equal(await waiting, 200);
    assert.equal((await (await get("/startup")).json()).data.status, "started");
    assert.equal((await get("/ready")).status, 200);
  } finally {
    holder.stdin.end();
    node.kill("SIGKILL");
  }
});

test("restoring a file that is not a backup names that file, and leaves no store", async () => {
  const [file, folder] = [path.join(place, "backup.db.gz"), path.join(place, "never")];
  writeFileSync(file, gzipSync("SQLite format 3"));
  const { stderr } = await muster("restore", file, "--data-dir", folder).catch((error) => error);
  assert.match(stderr, /^muster: .*backup\.db\.gz is not a backup/m);
  assert.doesNotMatch(stderr, /store unavailable/);
  assert.ok(!readdirSync(folder).includes("muster.db"));
  await assert.rejects(muster("backup", path.join(place, "none.db"), "--data-dir", folder), ({ stderr }) =>
    /^muster: there is no store in/m.test(stderr),
  );
});
