// What a release stored and answered: taken from its archive, opened by today's binary, and compared.

import { execFile } from "node:child_process";
import { existsSync } from "node:fs";
import { cp, mkdtemp, readFile, rm, stat } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { promisify } from "node:util";
import { Server, freshDatabase } from "../harness/server.mjs";
import { ask } from "./story/index.mjs";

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

/** An environment whose processes go by the time of a file: much of a store ends by itself after hours or days. */
async function atTheTimeOf(file) {
  const { mtime } = await stat(file);
  const FAKETIME = `@${mtime.toISOString().slice(0, 19).replace("T", " ")}`;
  const { stdout } = await run("faketime", ["-f", FAKETIME, "printenv", "LD_PRELOAD"]);
  return { TZ: "UTC", FAKETIME, FAKETIME_DONT_FAKE_MONOTONIC: "1", LD_PRELOAD: stdout.trim() };
}

/** Starts today's binary on what a release stored, in PostgreSQL where the tests have one. */
export async function open(root) {
  if (process.env.TEST_MUSTER_STORE_URL)
    return startOn(path.join(root, "postgres"), { url: await restored(path.join(root, "postgres/dump.sql")) });
  const dataDir = await mkdtemp(path.join(root, "opened-"));
  await cp(path.join(root, "sqlite/data"), dataDir, { recursive: true });
  return startOn(path.join(root, "sqlite"), { dataDir });
}

/** Starts it on a store, with what was recorded in the folder `kind`. */
export async function startOn(kind, { url, dataDir }) {
  const who = await read(path.join(kind, "who.json"));
  const told = path.join(kind, "answers.json");
  const answers = await read(told);
  const env = { MUSTER_ADMIN_TOKEN: who.admin, MUSTER_STORE_URL: url, ...(await atTheTimeOf(told)) };
  const left = path.join(kind, "unfinished.json");
  const unfinished = existsSync(left) ? await read(left) : undefined;
  return { server: await Server.start({ dataDir, env, set: ["drills.enabled=true"] }), who, answers, unfinished };
}

export async function restored(dump) {
  const url = await freshDatabase();
  await run("psql", ["--no-psqlrc", "--quiet", "--set", "ON_ERROR_STOP=1", "--file", dump, url], {
    maxBuffer: 1 << 26,
  });
  return url;
}

/** What changes by itself, with time or because nobody is connected any more. */
const MOVING = new Set([
  "last_seen_at",
  "online",
  "retry_count",
  "available_for_hire",
  "delivered_at",
  "updated_at",
  "failure_rate",
]);
/** What was wrong in a release and has been put right: fields by their names, each with its reason. */
const CORRECTED = new Map([["to", "the end of the period that figures are of, which is now"]]);

/** How an answer differs from what it was: a line each. Fields may have come; what was null may be absent. */
export function differences(then, now, at = "") {
  const field = at.split(".").at(-1);
  if (MOVING.has(field) || CORRECTED.has(field)) return [];
  if (then === null || typeof then !== "object") {
    const same = then === now || (then === null && now === undefined);
    return same ? [] : [`${at}: ${JSON.stringify(then)} is now ${JSON.stringify(now)}`];
  }
  if (Array.isArray(then)) {
    if (!Array.isArray(now) || now.length !== then.length)
      return [`${at}: ${then.length} entries are now ${now?.length}`];
    return then.flatMap((item, n) => differences(item, now[n], `${at}.${n}`));
  }
  return Object.entries(then).flatMap(([name, value]) => {
    const has = now !== null && typeof now === "object" && name in now;
    if (!has) return value === null ? [] : [`${at}.${name} is gone`];
    return differences(value, now[name], `${at}.${name}`);
  });
}

/** Asks everything again that was asked of the release. */
export async function compare({ server, who, answers }) {
  const wrong = [];
  for (const { as, path: asked, status, data } of answers) {
    const answer = await ask(server, who[as], asked);
    if (answer.status === status) wrong.push(...differences(data, answer.data, asked));
    else wrong.push(`${asked}: ${status} is now ${answer.status}`);
  }
  return wrong;
}
