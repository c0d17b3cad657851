// Python's frameworks as clients of the Responses door.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { scriptedWorker } from "../protocol-endpoints/lib/worker.mjs";
import { onQueues } from "../harness/queues.mjs";
import { Program, PYTHON } from "../libraries/lib/project.mjs";
import { FRAMEWORK_ENV } from "./lib/python-env.mjs";

const world = onQueues();

test("Python's client, the Agents SDK and pydantic-ai work with their defaults", async () => {
  const fleet = await world.fleet();
  const worker = await scriptedWorker(fleet);
  const command = [PYTHON, path.join(import.meta.dirname, "python/responses_clients.py"), fleet.capability];
  const env = { OPENAI_BASE_URL: `${world.server.url}/openai/v1`, OPENAI_API_KEY: fleet.client.key };
  const program = new Program(command, undefined, { ...FRAMEWORK_ENV, ...env });
  world.open.push(() => program.kill());
  const paid = "got 10 paid";
  assert.deepEqual((await program.succeeds()).lines, [
    ["got Oslo", "kept again", true],
    [paid, "3: all", paid, paid, "2: named", "got true", paid, "kept again"],
    [paid, "3: all", paid, "2: new", "kept again", paid, true],
  ]);
  assert.ok(worker.claims.some(({ task }) => task.input.options?.responses.instructions === "Help."));
});
