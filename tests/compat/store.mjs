// What a release stored and answered: taken from its archive, opened by today's binary, and compared.

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { cp, mkdtemp, readFile, rm, stat } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { promisify } from "node:util";
import { Server, freshDatabase } from "../harness/server.mjs";
import { PREVIOUS_RELEASE } from "./archives.mjs";
import { clockAt } from "./clock.mjs";
import { differences } from "./differences.mjs";
import { ask, isAtDoor } from "./story/ask.mjs";

export const run = promisify(execFile);

/** An archive, unpacked: { root, remove }. */
export async function unpack(archive) {
  const folder = await mkdtemp(path.join(os.tmpdir(), "muster-compat-"));
  await run("tar", ["-xzf", archive, "-C", folder]);
  return {
    root: path.join(folder, path.basename(archive, ".tar.gz")),
    remove: () => rm(folder, { recursive: true, force: true }),
  };
}

const read = async (file) => JSON.parse(await readFile(file, "utf8"));

/** A copy of what a release stored, in PostgreSQL where the tests have one: { url } or { dataDir }. */
export async function copyOfStore(root) {
  if (process.env.TEST_MUSTER_STORE_URL) return { url: await restored(path.join(root, "postgres/dump.sql")) };
  const dataDir = await mkdtemp(path.join(root, "opened-"));
  await cp(path.join(root, "sqlite/data"), dataDir, { recursive: true });
  return { dataDir };
}

/** Starts today's binary on such a copy. */
export async function open(root, options) {
  const store = await copyOfStore(root);
  return startOn(path.join(root, store.url ? "postgres" : "sqlite"), { ...store, ...options });
}

/** Starts it on a store, with what was recorded in the folder `kind`, and at the time of that recording. */
export async function startOn(kind, { url, dataDir, closed }) {
  const who = await read(path.join(kind, "who.json"));
  const told = path.join(kind, "answers.json");
  const answers = await read(told);
  const env = { MUSTER_ADMIN_TOKEN: who.admin, MUSTER_STORE_URL: url, ...clockAt((await stat(told)).mtime) };
  const left = path.join(kind, "unfinished.json");
  const unfinished = existsSync(left) ? await read(left) : undefined;
  // A worker's socket has to come back within the grace, however long the comparison takes.
  const set = ["drills.enabled=true", "queue.grace_ms=600000"];
  const isPrevious = path.basename(path.dirname(kind)) === PREVIOUS_RELEASE;
  return { server: await Server.start({ dataDir, env, set, closed }), who, answers, unfinished, isPrevious };
}

export async function restored(dump) {
  const url = await freshDatabase();
  await run("psql", ["--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1", "--file", dump, url], {
    maxBuffer: 1 << 26,
  });
  // The tests stand for an upgrade in place, so the node must not notice that this database came from a dump.
  await run("psql", ["--no-psqlrc", "--quiet", "--command", "DELETE FROM meta WHERE key = 'origin'", url]);
  return url;
}

/** Earlier releases showed this question for staff to an end user. */
const CLOSED_LEAKS = [
  "/conversations/help/turns.1.parts.1.questions.1.prompt is gone",
  "/conversations/help/turns.1.questions.1.prompt is gone",
];

/** Asks everything again that was asked of the release. A door's events are API, so only the previous release's count. */
export async function compare({ server, who, answers, isPrevious }) {
  const wrong = [];
  for (const { as, status, data, ...request } of answers) {
    const answer = await ask(server, who[as], request);
    if (answer.status !== status) wrong.push(`${request.path}: ${status} is now ${answer.status}`);
    else if (isPrevious || !isAtDoor(request.path)) wrong.push(...differences(data, answer.data, request.path));
  }
  return wrong.filter((difference) => !CLOSED_LEAKS.includes(difference));
}
