// The files that a hosted agent's storage refers to.

import assert from "node:assert/strict";
import { test } from "node:test";
import { loadEngine, openDatabase } from "../../sdk/typescript/dist/hosted/sql/engine.js";
import { PageFile } from "../../sdk/typescript/dist/hosted/sql/page-file.js";
import { Files } from "../harness/files.mjs";
import { World } from "../harness/hosted-world.mjs";
import { until } from "../harness/server.mjs";
import { DAY_MS } from "../harness/time.mjs";

/** The part of a long value that one overflow page of a SQLite database stores. */
const OVERFLOW_BYTES = 4092;

test("an instance keeps its owner's files until it no longer refers to them", async (t) => {
  const world = await World.ofTest(t, ["drills.enabled=true"]);
  const { server, owner } = world;
  await world.host("albums.mjs");
  const files = new Files(server, await server.agent({ owner }));
  const strangers = new Files(server, await server.agent());
  const statuses = (...list) => Promise.all(list.map((file) => files.status(file)));
  const passDays = (days) => server.advanceClock(days * DAY_MS + 60_000, { purge: true });

  const [shown, scheduled, other] = [await files.upload("a"), await files.upload("b"), await files.upload("c")];
  const foreign = await strangers.upload("d");
  const album = await world.ready("album", "one");
  await album.call("show", [`See ${shown.url} and ${foreign.url}.`]);
  await album.call("showLater", [30 * 86_400, scheduled.url]);
  await (await world.ready("album", "two")).call("show", [other.url]);

  // These references fill more than two pages without a gap, so the ends of pages cut some of them.
  const stored = [];
  while (stored.length * shown.url.length < 2 * OVERFLOW_BYTES + 600)
    stored.push(await files.upload(`${stored.length}`));
  await album.call("store", [[stored.map(({ url }) => url).join("")]]);

  await passDays(2);
  assert.deepEqual(new Set(await statuses(shown, scheduled, other, ...stored)), new Set([200]));
  assert.equal(await strangers.status(foreign), 404);

  await (await world.ready("album", "one")).call("show", ["nothing"]);
  await Promise.all([world.hosting.kill(), server.kill()]);
  await server.startAgain();
  await world.host("albums.mjs");
  await world.ready("album", "one");
  await passDays(4);
  assert.deepEqual(await statuses(shown, scheduled, stored[0]), [404, 200, 200]);

  await world.hosting.kill();
  await server.ok("DELETE", "/api/v1/admin/instances/Album/one", { token: owner.token });
  await passDays(0);
  assert.deepEqual(await statuses(scheduled, stored[0], other), [404, 404, 200]);

  await server.ok("DELETE", "/api/v1/admin/agent-classes/Album", { token: server.adminToken });
  await passDays(0);
  assert.equal(await files.status(other), 404);
});

test("a short deleted row does not keep its files", async (t) => {
  const world = await World.ofTest(t, ["drills.enabled=true"]);
  const { server, owner } = world;
  await world.host("albums.mjs");
  const files = new Files(server, await server.agent({ owner }));
  const file = await files.upload("a");
  const album = await world.ready("album", "one");
  await album.call("store", [[`See ${file.url}`, ""]]);
  await album.call("forget");

  await Promise.all([world.hosting.kill(), server.kill()]);
  await server.startAgain();
  await world.host("albums.mjs");
  await world.ready("album", "one");
  await server.advanceClock(4 * DAY_MS, { purge: true });
  assert.equal(await files.status(file), 404);
});

test("deleting a long row does not rewrite its pages", async (t) => {
  await loadEngine();
  const file = new PageFile();
  const database = openDatabase(file, 10_000_000);
  t.after(() => database.close());
  database.exec("CREATE TABLE notes (text); INSERT INTO notes VALUES (randomblob(2000000))");
  file.takeChanges();

  database.exec("DELETE FROM notes");
  assert.ok(file.takeChanges().length < 10);
});

test("the log warns of a class that refers to another owner's file", async (t) => {
  const world = await World.ofTest(t);
  await world.host("albums.mjs");
  const file = await new Files(world.server, await world.server.agent()).upload("a");
  await (await world.ready("album", "one")).call("show", [file.url]);

  const isWarning = (line) => line.includes("another owner's file") && line.includes(file.id);
  await until("the warning", () => world.server.logs.split("\n").some(isWarning));
});

test("an instance does not keep the files of its class's former owner", async (t) => {
  const world = await World.ofTest(t, ["drills.enabled=true"]);
  const { server, owner } = world;
  await world.host("albums.mjs");
  const files = new Files(server, await server.agent({ owner }));
  const file = await files.upload("a");
  await (await world.ready("album", "one")).call("show", [file.url]);
  await world.hosting.kill();

  const body = { owner_id: (await server.agent()).id };
  await server.ok("PUT", "/api/v1/admin/agent-classes/Album", { token: server.adminToken, body });
  await server.advanceClock(2 * DAY_MS, { purge: true });
  assert.equal(await files.status(file), 404);
});
