// What the framework modules of each release stored, against today's modules. This is a file of its own because importing
// the frameworks takes seconds.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ARCHIVES, archiveOf } from "./archives.mjs";
import { todaysLibraries } from "./libraries.mjs";
import { open, unpack } from "./store.mjs";
import { continueFrameworks } from "./story/frameworks.mjs";

/** These archives have no conversations of framework modules. */
const WITHOUT_FRAMEWORKS = ["8cc93a5", "92300d0", "d5bd1ff", "339bff3-unfinalized"];
const names = ARCHIVES.filter((name) => !WITHOUT_FRAMEWORKS.includes(name));
assert.ok(names.length > 0);

for (const name of names) {
  test(`agents of the release ${name} keep their memory, and repeat no request or tool call`, async (t) => {
    const release = await unpack(archiveOf(name));
    const { server, unfinished } = await open(release.root);
    t.after(() => server.end().then(release.remove));
    for (const left of unfinished.frameworks)
      await t.test(`in ${left.language}`, () => continueFrameworks(server, left, todaysLibraries()));
  });
}
