// A hosted instance, written by the library of its release and read by that one and by today's.

import assert from "node:assert/strict";
import { cp, mkdir, symlink } from "node:fs/promises";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { scratch } from "../../harness/cli.mjs";
import { becomes } from "../../harness/hosted-world.mjs";
import { Hosting } from "../../harness/hosting.mjs";
import { HOUR_MS } from "../../harness/time.mjs";
import { TYPESCRIPT } from "../libraries.mjs";

const INSTANCE = "/agents/notes/first";

/** Runs `use` while the library in a folder hosts `notes.mjs`. */
async function hosting(server, agent, library, use) {
  const project = await scratch();
  await mkdir(project.file("node_modules"));
  await symlink(library, project.file("node_modules/muster-agents"));
  await cp(fileURLToPath(new URL("notes.mjs", import.meta.url)), project.file("notes.mjs"));
  const host = await Hosting.start(server, agent, {
    command: [process.execPath, path.join(library, "dist/cli.js"), "notes.mjs"],
    cwd: project.folder,
  });
  try {
    return await use();
  } finally {
    await host.stop();
    await project.remove();
  }
}

export async function fillHosted(server) {
  const { id, key } = await server.agent({ owner: await server.user(), name: "Host" });
  const { body } = await hosting(server, { key }, TYPESCRIPT, () => server.request("POST", INSTANCE, { token: key }));
  assert.equal(body.timers.length, 3);
  return { who: { host: { id, key } }, unfinished: body };
}

export async function continueHosted(server, { host }, stored, libraries) {
  const read = async () => (await server.request("GET", INSTANCE, { token: host.key })).body;
  assert.equal((await server.request("GET", INSTANCE)).status, 401, "the class still needs a credential");
  for (const library of libraries) assert.deepEqual(await hosting(server, host, library, read), stored, library);
  await server.advanceClock(HOUR_MS);
  await hosting(server, host, TYPESCRIPT, () =>
    becomes(async () => (await read())?.state?.reminders, [{ after: "an hour" }]),
  );
}
