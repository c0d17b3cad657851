// The same programs on Cloudflare's own runtime and on Muster.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import workerd from "workerd";
import { scratch } from "../harness/cli.mjs";
import { World } from "../harness/hosted-world.mjs";
import { freePort, until } from "../harness/server.mjs";
import { Program } from "../libraries/lib/project.mjs";

const project = path.join(import.meta.dirname, "differential");

async function startWorkerd(world) {
  const [data, address] = [await scratch(), `127.0.0.1:${await freePort()}`];
  const program = new Program(
    [
      workerd.default,
      "serve",
      "workerd.capnp",
      `--socket-addr=http=${address}`,
      `--directory-path=disk=${data.file(".")}`,
    ],
    project,
  );
  world.atEnd(() => program.kill().then(data.remove));
  await until("workerd listens", () => fetch(`http://${address}`).catch(() => false));
  return `http://${address}`;
}

async function answerOf(url, name) {
  const response = await fetch(`${url}?case=${encodeURIComponent(name)}`);
  if (!response.ok) assert.fail(`${url}: ${await response.text()}`);
  return (await response.json()).map((step) => JSON.stringify(step));
}

test("Muster answers as workerd does", { concurrency: 4 }, async (t) => {
  const [world, other] = [await World.ofTest(t), await World.ofTest(t)];
  const [reference, { url }] = await Promise.all([
    startWorkerd(world),
    world.hostProject(project),
    other.hostProject(project),
  ]);
  const names = await (await fetch(reference)).json();
  assert.ok(names.length > 20);
  const compare = async (name) => {
    // At the host's port a stub leads through a tunnel; at Muster's, the default export runs beside the object.
    const urls = [reference, url, `${other.server.url}/agents/subject/${encodeURIComponent(name)}`];
    const [expected, ...answers] = await Promise.all(urls.map((at) => answerOf(at, name)));
    for (const answer of answers) assert.deepEqual(answer, expected);
  };
  await Promise.all(names.map((name) => t.test(name, () => compare(name))));
});
