// Programs that were written against the previous release find all that they use, except for the intended breaks.

import assert from "node:assert/strict";
import { readdir, readFile } from "node:fs/promises";
import path from "node:path";
import { before, test } from "node:test";
import { muster } from "../harness/cli.mjs";
import { inRepository } from "../harness/manual.mjs";
import { Server } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { archiveOf, PREVIOUS_RELEASE } from "./archives.mjs";
import { BREAKS } from "./breaks.mjs";
import { todaysLibraries } from "./libraries.mjs";
import { unpack } from "./store.mjs";
import { tell, tellBriefly } from "./story/index.mjs";
import { lost, matchBreaks, settings, surface, uncounted } from "./surface.mjs";

async function previousSurface() {
  const release = await unpack(archiveOf(PREVIOUS_RELEASE));
  const folder = path.join(release.root, "api");
  const files = {};
  for (const file of await readdir(folder)) files[file] = await readFile(path.join(folder, file), "utf8");
  await release.remove();
  return files;
}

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

function assertNone(lines, problem) {
  const pastable = lines.map((line) => `${JSON.stringify(line)},`);
  assert.ok(lines.length === 0, [problem, ...pastable].join("\n"));
}

let previous, today, breaks;
before(async () => {
  previous = await previousSurface();
  today = await todaysSurface();
  breaks = matchBreaks(lost(previous, today), Object.values(BREAKS).flat());
});

test("everything that the API has lost is an intended break", () => {
  assertNone(breaks.unlisted, "Restore these, or list them in tests/compat/breaks.mjs:");
  assertNone(uncounted(previous, today), "The labels of these metrics could not be compared:");
});

test("every listed break is real", () => {
  assertNone(breaks.stale, "Remove these from tests/compat/breaks.mjs:");
});

test("the changelog's newest entry names every break", async () => {
  const [, newest] = (await readFile(inRepository("CHANGELOG.md"), "utf8")).split(/^## /m);
  const unwrapped = newest.replaceAll(/\s+/g, " ");
  const unnamed = Object.keys(BREAKS).filter((name) => !unwrapped.includes(name));
  assertNone(unnamed, "Explain these in CHANGELOG.md:");
});

test("the remaining settings accept the previous release's values in their variables", async () => {
  const known = settings(today["config.toml"]);
  const remaining = [...settings(previous["config.toml"])].filter(([name]) => known.has(name));
  const env = {};
  for (const [name, value] of remaining) {
    // Settings that are tables of their own have no variable.
    if (name.split(".").length === 2) env[`MUSTER_${name.replace(".", "_").toUpperCase()}`] = value;
  }

  const { code, stdout, stderr } = await muster(["config"], { env });
  assert.equal(code, 0, stderr);
  const given = settings(stdout);
  for (const [name, value] of remaining) assert.equal(given.get(name), value, name);
});
