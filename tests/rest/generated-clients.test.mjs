// Third-party tools on the served OpenAPI document: a validator, and generated clients that run a task.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { copyFile, mkdtemp, rm, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, before, describe, test } from "node:test";
import { promisify } from "node:util";
import { python } from "../harness/python.mjs";
import { Server } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const run = promisify(execFile);
const here = import.meta.dirname;
/** These tools take seconds of a processor, which may have much else to do. */
const SLOW_MS = 300_000;

/** The tools process a shared refusal once per use. This leaves each operation its first, and those that are new. */
function withoutRepeatedRefusals(text) {
  const [document, seen] = [JSON.parse(text), new Set()];
  for (const { responses } of Object.values(document.paths).flatMap(Object.values)) {
    const refusals = Object.entries(responses).filter(([status]) => status >= 400);
    for (const [status, response] of refusals.slice(1)) {
      const refusal = JSON.stringify([status, response]);
      if (seen.has(refusal)) delete responses[status];
      seen.add(refusal);
    }
  }
  return JSON.stringify(document);
}

describe("clients that are made from the OpenAPI document", () => {
  let server;
  let folder;
  let file;
  before(async () => {
    server = await Server.start();
    folder = await mkdtemp(path.join(os.tmpdir(), "muster-generated-"));
    file = path.join(folder, "openapi.json");
    const { text } = await server.request("GET", "/api/v1/openapi.json");
    await writeFile(file, sized(withoutRepeatedRefusals(text), text));
  });
  after(async () => {
    await server?.end();
    if (folder) await rm(folder, { recursive: true, force: true });
  });

  test("a validator accepts the document", async () => {
    const { code, out, err } = await python("validate_openapi.py", [file], { ms: SLOW_MS });
    assert.deepEqual([code, out.trim()], [0, "valid"], err);
  });

  test("a client in Python registers, creates a task, streams, completes and reads", async () => {
    const made = await python("make_client.py", [file, path.join(folder, "python")], { ms: SLOW_MS });
    assert.equal(made.code, 0, made.out + made.err);
    const { code, out, err } = await python("generated_client.py", [path.join(folder, "python"), server.url], {
      ms: SLOW_MS,
    });
    assert.deepEqual([code, out.trim()], [0, "completed"], err);
  });

  test("a strictly compiled client in TypeScript does the same job as the one in Python", async () => {
    const tool = (name) => path.join(here, "../node_modules/.bin", name);
    await run(tool("openapi-typescript"), [file, "--output", path.join(folder, "openapi.d.ts")]);
    await copyFile(path.join(here, "generated-client.ts"), path.join(folder, "main.ts"));
    await writeFile(path.join(folder, "package.json"), '{"type":"module"}');
    const options = [
      "--strict",
      "--skipDefaultLibCheck",
      "--target",
      "es2024",
      "--module",
      "nodenext",
      "--lib",
      "es2024,dom",
    ];
    const compiled = await run(tool("tsc"), [...options, "main.ts"], { cwd: folder }).catch((error) => error);
    assert.equal(compiled.stdout, "", "it compiles");
    const { stdout } = await run(process.execPath, ["main.js", server.url], { cwd: folder });
    assert.deepEqual(JSON.parse(stdout), { status: "completed", seqs: [1, 2], chunks: 2 });
  });
});
