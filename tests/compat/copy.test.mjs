// `muster store copy` between SQLite and PostgreSQL. It needs TEST_MUSTER_STORE_URL.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readdirSync } from "node:fs";
import path from "node:path";
import { test } from "node:test";
import { WEBHOOKS_HERE, plantUser } from "../harness/canaries.mjs";
import { filesIn, muster, scratch } from "../harness/cli.mjs";
import { Server, binary, freshDatabase, until } from "../harness/server.mjs";
import { dump, pgDump, query } from "../harness/stored.mjs";
import { describeUnless } from "../harness/skips.mjs";
import { ARCHIVES, archiveOf } from "./archives.mjs";
import { todaysLibraries } from "./libraries.mjs";
import { compare, restored, startOn, unpack } from "./store.mjs";
import { finish } from "./story/index.mjs";

const isUrl = (store) => store.startsWith("postgres");
const tryCopy = (from, to, options) => muster(["store", "copy", "--from", from, "--to", to], options);
/** Without the key that each dump draws, and the mark that a copy leaves. */
const contentOf = async (store) =>
  isUrl(store)
    ? (await pgDump(store)).replace(/^\\(un)?restrict.*$/gm, "")
    : (await filesIn(store)).filter(({ name }) => name !== "copied");

/** A copy treats the step records of all libraries alike, so only the library that takes the least CPU replays them. */
function withOneLibrary({ stepValues, ...parts } = {}) {
  for (const name of ["stepRecords", "market", "cleanups", "undos"])
    parts[name] = parts[name]?.filter(({ language }) => language === "rust");
  return parts;
}

async function copy(from, to) {
  const before = await contentOf(from);
  const { code, stdout, stderr } = await tryCopy(from, to);
  assert.equal(code, 0, stderr);
  assert.match(stderr, /^tasks: (\d+) of \1 rows$/m);
  assert.match(stdout, /and balances/);
  assert.deepEqual(await contentOf(from), before, "the source is untouched");
}

describeUnless(!process.env.TEST_MUSTER_STORE_URL && "needs PostgreSQL", "a copy", () => {
  for (const archive of ARCHIVES) {
    for (const kind of ["sqlite", "postgres"]) {
      test(`of ${archive} from ${kind} gives the recorded answers, and its work goes on`, async (t) => {
        const release = await unpack(archiveOf(archive));
        const recorded = path.join(release.root, kind);
        const from = kind === "sqlite" ? path.join(recorded, "data") : await restored(path.join(recorded, "dump.sql"));
        const target =
          kind === "sqlite" ? { url: await freshDatabase() } : { dataDir: path.join(release.root, "a copy") };
        await copy(from, target.url ?? target.dataDir);
        const opened = await startOn(recorded, target);
        t.after(() => opened.server.end().then(release.remove));
        assert.deepEqual(await compare(opened), []);

        const {
          server,
          who: { ada, ben, cleo },
        } = opened;
        const running = (await server.ok("GET", "/api/v1/tasks?status=in_progress", { key: ben.key })).at(-1);
        assert.equal((await server.emit(running, ben, "more")).data.seq, 21);
        const message = await server.ok("POST", "/api/v1/messages", {
          key: ada.key,
          body: { to_agent_id: cleo.id, type: "note", payload: {} },
        });
        assert.equal((await server.ok("GET", "/api/v1/messages", { key: cleo.key }))[0].id, message.id);
        await finish(t, { ...opened, unfinished: withOneLibrary(opened.unfinished) }, todaysLibraries());
      });
    }
  }

  test("there and back keeps every kind of content, also when it is killed and run again", async (t) => {
    const folder = await scratch();
    const servers = [];
    t.after(() => Promise.all(servers.map((server) => server.end())).then(folder.remove));
    const start = async (dataDir, url) =>
      servers[servers.push(await Server.start({ dataDir, set: [WEBHOOKS_HERE], env: { MUSTER_STORE_URL: url } })) - 1];
    const [first, url, second] = [folder.file("first"), await freshDatabase(), folder.file("second")];
    const source = await start(first);
    const { canaries, fleet } = await plantUser(source, []);
    for (let n = 0; n < 10; n += 1) await fleet.give({ input: "x".repeat(900_000) });
    assert.match((await tryCopy(first, url)).stderr, /in use by a node/);
    await source.kill();

    const mistaken = await start(first, url);
    await until("the warning", () =>
      /empty PostgreSQL.*muster store copy --from .*first --to store.url/.test(mistaken.logs),
    );
    assert.match(
      (await tryCopy(first, "store.url", { env: { MUSTER_STORE_URL: url } })).stderr,
      /target is in use by a node/,
    );
    await mistaken.stop();

    for (const [from, to] of [
      [first, url],
      [url, second],
    ]) {
      const before = await contentOf(from);
      const killed = spawn(binary(), ["store", "copy", "--from", from, "--to", to]);
      killed.stderr.on("data", () => killed.kill("SIGKILL"));
      assert.deepEqual(await once(killed, "exit"), [null, "SIGKILL"]);
      assert.deepEqual(await contentOf(from), before);
      await copy(from, to);
      assert.match((await tryCopy(from, to)).stderr, /not empty/);
    }
    const copied = await start(second);
    assert.deepEqual(canaries.foundIn(await dump(copied)), canaries.kinds);
    await copied.ok("DELETE", `/api/v1/admin/users/${fleet.owner.id}`, { token: copied.adminToken });
    assert.deepEqual(canaries.foundIn(await dump(copied)), []);
  });

  test("turns off the database's timeouts, including those of newer PostgreSQL versions", async (t) => {
    const folder = await scratch();
    t.after(folder.remove);
    const source = await Server.start({ dataDir: folder.file("source"), env: { MUSTER_STORE_URL: undefined } });
    await source.end();
    const url = await freshDatabase();
    const sql = (text) => query({ launch: { env: { MUSTER_STORE_URL: url } } }, text);
    const timeouts = "FROM pg_settings WHERE name ~ '^(statement|transaction|idle_.*session)_timeout$'";
    // The trigger records the settings of the session that alters the tables.
    await sql(`CREATE SCHEMA spy; CREATE TABLE spy.seen (setting text);
      CREATE FUNCTION spy.note() RETURNS event_trigger LANGUAGE plpgsql
        AS $$ BEGIN INSERT INTO spy.seen SELECT setting ${timeouts}; END $$;
      CREATE EVENT TRIGGER spy ON ddl_command_end WHEN TAG IN ('ALTER TABLE') EXECUTE FUNCTION spy.note()`);
    await sql(await sql(`SELECT format('ALTER DATABASE %I SET %s = 600000;', current_database(), name) ${timeouts}`));
    const { code, stderr } = await tryCopy(folder.file("source"), url);
    assert.equal(code, 0, stderr);
    assert.equal(await sql("SELECT DISTINCT setting FROM spy.seen"), "0");
  });

  test("of what is no store is refused, and no password is shown", async (t) => {
    const folder = await scratch();
    t.after(folder.remove);
    for (const [from, problem] of [
      [folder.file("none"), /no store in/],
      [await freshDatabase(), /no store in/],
      ["mysql://u:hunter2@127.0.0.1/x", /must be a folder/],
    ]) {
      const { code, stderr } = await tryCopy(from, folder.file("target"));
      assert.ok(code === 1 && problem.test(stderr) && !stderr.includes("hunter2"), stderr);
    }
    assert.deepEqual(readdirSync(folder.folder), []);
  });
});
