// The test that every archive gets, on the database of the run.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { archiveOf } from "./archives.mjs";
import { assertFeaturesWork } from "./features.mjs";
import { installLibrary, todaysLibraries } from "./libraries.mjs";
import { compare, open, unpack } from "./store.mjs";
import { finish } from "./story/index.mjs";

export function testReopening(name) {
  test(`the store of ${name} opens whole, answers as it did, and its unfinished work goes on`, async (t) => {
    const release = await unpack(archiveOf(name));
    const opened = await open(release.root, { closed: true });
    t.after(() => opened.server.end().then(release.remove));

    assert.equal((await compare(opened)).join("\n"), "");
    await t.test("undos, refunds and staff tokens need no command", () => assertFeaturesWork(opened.server));

    const keptLibrary = opened.isPrevious ? path.join(release.root, "library") : undefined;
    if (keptLibrary) await installLibrary(keptLibrary);
    await finish(t, opened, todaysLibraries(), keptLibrary);
  });
}
