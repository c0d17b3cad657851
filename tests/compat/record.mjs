// Runs a release's binary on each store, fills it with one of everything, and keeps what it stored, answered and served.

import { cp, mkdir, mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { Server } from "../harness/server.mjs";
import { query } from "../harness/stored.mjs";
import { archiveOf } from "./archives.mjs";
import { keepLibrary, librariesOf } from "./libraries.mjs";
import { copyOfStore, run, unpack } from "./store.mjs";
import { ask } from "./story/ask.mjs";
import { tell } from "./story/index.mjs";
import { assertPacked, killWithTails } from "./story/packed-streams.mjs";
import { surface } from "./surface.mjs";

/** What a release adds to a store that it has upgraded. The other parts are slow, or need what an upgrade may leave off. */
const PARTS_AFTER_UPGRADE =
  "packedStreams stepValues cleanups rules usage schedules events files first conversations waits parked".split(" ");

const [checkout, name, upgradedFrom] = process.argv.slice(2);
const libraries = librariesOf(checkout);
const folder = await mkdtemp(path.join(os.tmpdir(), "muster-record-"));
const root = path.join(folder, name);
const earlier = upgradedFrom && (await unpack(archiveOf(upgradedFrom)));

/** One store's part of the archive. */
async function record(kind) {
  const { url, dataDir } = earlier ? await copyOfStore(earlier.root) : {};
  const server = await Server.start({ dataDir, env: url && { MUSTER_STORE_URL: url } });
  try {
    const { who, asked, unfinished, close } = await tell(server, libraries, earlier && PARTS_AFTER_UPGRADE);
    const seen = kind === "sqlite" && !earlier ? await surface(server, libraries) : undefined;
    const answers = [];
    for (const [as, asking, sent] of asked) {
      const { status, data } = await ask(server, who[as], { path: asking, ...sent });
      if (status !== 200) throw new Error(`${asking}: ${status}`);
      answers.push({ as, path: asking, ...sent, status, data });
    }
    const into = path.join(root, kind);
    await mkdir(into, { recursive: true });
    await writeFile(path.join(into, "who.json"), JSON.stringify(who));
    await writeFile(path.join(into, "answers.json"), JSON.stringify(answers));
    await writeFile(path.join(into, "unfinished.json"), JSON.stringify(unfinished));
    // The write-ahead log has each page many times, and would be half of the archive.
    if (kind === "sqlite") await query(server, "PRAGMA wal_checkpoint(TRUNCATE)");
    // As a crash leaves it: with what is not in the tables yet.
    await killWithTails(server, unfinished.packedStreams);
    close();
    if (kind === "sqlite") await cp(server.dataDir, path.join(into, "data"), { recursive: true });
    else
      await run("pg_dump", [
        "--no-owner",
        "--no-privileges",
        "--file",
        path.join(into, "dump.sql"),
        server.launch.env.MUSTER_STORE_URL,
      ]);
    // After the copy, since reading a SQLite database empties its write-ahead log.
    await assertPacked(server, unfinished.packedStreams);
    return { answers, seen };
  } finally {
    await server.end();
  }
}

/** Keeps what programs and installations of the release were written against. */
async function keepInterfaces(seen) {
  await mkdir(path.join(root, "api"));
  for (const [file, text] of Object.entries(seen)) await writeFile(path.join(root, "api", file), text);
  await keepLibrary(libraries.typescript, path.join(root, "library"));
  for (const part of ["deploy/helm", "deploy/kubernetes"])
    await cp(path.join(checkout, part), path.join(root, part), { recursive: true, dereference: true });
}

try {
  const postgres = await record("postgres");
  // Without the variable the harness has nodes keep their own store.
  delete process.env.TEST_MUSTER_STORE_URL;
  const { seen, answers } = await record("sqlite");
  if (seen) await keepInterfaces(seen);
  const archive = archiveOf(name);
  await run("tar", ["-czf", archive, "-C", folder, name]);
  console.log(
    `${path.relative(process.cwd(), archive)}: ${answers.length + postgres.answers.length} answers on two stores`,
  );
} finally {
  await rm(folder, { recursive: true, force: true });
  await earlier?.remove();
}
