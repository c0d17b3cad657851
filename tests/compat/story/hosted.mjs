// A hosted instance, written by the library of its release and read by that one and by today's.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import path from "node:path";
import { becomes } from "../../harness/hosted-world.mjs";
import { Hosting } from "../../harness/hosting.mjs";
import { NODE } from "../../harness/javascript.mjs";
import { HOUR_MS } from "../../harness/time.mjs";
import { projectWith } from "../libraries.mjs";

const PROGRAM = "compat/story/notes.mjs";
const INSTANCE = "/agents/notes/first";

/** Runs `use` while the library in a folder hosts `notes.mjs`. */
async function hosting(server, agent, library, use) {
  const project = await projectWith(library, [PROGRAM]);
  const { bin } = JSON.parse(await readFile(path.join(library, "package.json"), "utf8"));
  const host = await Hosting.start(server, agent, {
    command: [...NODE, path.join(library, bin["muster-agents"]), PROGRAM],
    cwd: project.folder,
  });
  try {
    return await use();
  } finally {
    await host.stop();
    await project.remove();
  }
}

export async function fillHosted(server, library) {
  const { id, key } = await server.agent({ owner: await server.user(), name: "Host" });
  const { body } = await hosting(server, { key }, library, () => server.request("POST", INSTANCE, { token: key }));
  assert.equal(body.timers.length, 3);
  return { who: { host: { id, key } }, unfinished: body };
}

export async function continueHosted(server, { host }, stored, todaysLibrary, keptLibrary) {
  const read = async () => (await server.request("GET", INSTANCE, { token: host.key })).body;
  assert.equal((await server.request("GET", INSTANCE)).status, 401, "the class still needs a credential");
  if (keptLibrary) assert.deepEqual(await hosting(server, host, keptLibrary, read), stored, "the release's library");
  await hosting(server, host, todaysLibrary, async () => {
    assert.deepEqual(await read(), stored, "today's library");
    await server.advanceClock(HOUR_MS);
    await becomes(async () => (await read())?.state?.reminders, [{ after: "an hour" }]);
  });
}
