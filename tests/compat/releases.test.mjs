// Every release that there was, against today's binary: its programs find what they were written against, and its stores
// open whole.

import assert from "node:assert/strict";
import { readdirSync } from "node:fs";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { fileURLToPath } from "node:url";
import { muster } from "../harness/cli.mjs";
import { Server } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { installLibrary, todaysLibraries } from "./libraries.mjs";
import { compare, open, unpack } from "./store.mjs";
import { finish, tell, tellBriefly } from "./story/index.mjs";
import { lost, settings, surface, uncounted } from "./surface.mjs";

const releases = path.join(path.dirname(fileURLToPath(import.meta.url)), "releases");
const archives = readdirSync(releases).filter((name) => name.endsWith(".tar.gz"));
assert.ok(archives.length > 0);

/** What a release said wrongly of itself: how it shows, and how it was. */
const SAID_WRONGLY = new Map([
  [
    "POST /api/v1/tasks/{id}/chunk needs content now",
    "a chunk without content was refused; the document had it as optional",
  ],
]);

/** What a release served is recorded on SQLite, and a node on PostgreSQL has never had this metric. */
const ONLY_ON_SQLITE = process.env.TEST_MUSTER_STORE_URL ? ["metric muster_store_free_bytes is gone"] : [];

const none = (wrong) => assert.equal(wrong.join("\n"), "");

/** After the story, since a metric shows its labels only once it has been counted. */
async function todaysSurface() {
  const server = await Server.start();
  try {
    const { close } = await sized(tellBriefly, tell)(server, todaysLibraries());
    close();
    return await surface(server, todaysLibraries());
  } finally {
    await server.end();
  }
}
/** All releases are compared with the same. */
let today;

for (const archive of archives) {
  describe(`the release ${path.basename(archive, ".tar.gz")}`, () => {
    let release, then;
    before(async () => {
      release = await unpack(path.join(releases, archive));
      const files = readdirSync(path.join(release.root, "api"));
      then = Object.fromEntries(
        await Promise.all(
          files.map(async (file) => [file, await readFile(path.join(release.root, "api", file), "utf8")]),
        ),
      );
    });
    after(() => release?.remove());

    test("its store opens whole, answers as it did, and its unfinished work goes on", async (t) => {
      const opened = await open(release.root);
      try {
        none(await compare(opened));
        const agent = await opened.server.agent({ name: "Newcomer" });
        assert.ok(agent.id, "and it takes what is new");
        // The first release had no queues, apps or libraries.
        if (!opened.unfinished) return;
        const library = path.join(release.root, "library");
        await installLibrary(library);
        await finish(t, opened, todaysLibraries(), library);
      } finally {
        await opened.server.end();
      }
    });

    test("programs that were written against it find all that they use", async () => {
      today ??= todaysSurface();
      none(lost(then, await today).filter((line) => !SAID_WRONGLY.has(line) && !ONLY_ON_SQLITE.includes(line)));
      none(uncounted(then, await today));
    });

    test("its settings can be given by their variables", async () => {
      const env = {};
      for (const [name, value] of settings(then["config.toml"])) {
        // Settings that are tables of their own have no variable.
        if (name.split(".").length === 2) env[`MUSTER_${name.replace(".", "_").toUpperCase()}`] = value;
      }
      const { code, stdout, stderr } = await muster(["config"], { env });
      assert.equal(code, 0, stderr);
      const now = settings(stdout);
      for (const [name, value] of settings(then["config.toml"])) assert.equal(now.get(name), value, name);
    });
  });
}
