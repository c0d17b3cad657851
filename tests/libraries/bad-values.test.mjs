// A value that cannot be serialized fails one operation. The handler can catch the error and record another step.

import assert from "node:assert/strict";
import { randomUUID } from "node:crypto";
import path from "node:path";
import { describe, test } from "node:test";
import { NODE } from "../harness/javascript.mjs";
import { until } from "../harness/server.mjs";
import { onNode, PYTHON } from "./lib/project.mjs";

/** The programs define these. `number` is NaN in Python and a BigInt in TypeScript. */
const VALUES = ["object", "circular", "unreadable", "bottomless", "number"];
const RESULTS = ["step result", "race result"];
const INPUTS = ["call input", "map input", "start input", "post input", "schedule input", "keep state"];
const OTHER_ARGUMENTS = [
  ["write", "part", "title", "sleep", "use", "acquire", "keep name", "file data"],
  ["step timeout", "step backoff", "step error", "step user message", "step retry delay"],
  ["call option", "call target", "call beside another", "map option", "start option", "post option", "schedule option"],
  ["approve prompt", "ask default", "ask timeout", "receive name", "receive timeout", "url name"],
].flat();
/** These are only hashed or converted to a string, so a library may accept them. */
const NEVER_SERIALIZED = ["step argument", "step name", "schedule name", "file name"];
/** The handler has ended by then, so the task fails. */
const ENDINGS = ["handler result", "handler error", "handler user message"];
const OPERATIONS = [...RESULTS, ...INPUTS, ...OTHER_ARGUMENTS, ...NEVER_SERIALIZED, ...ENDINGS];
/** A library can serialize these values, but in these places the server would refuse them after the operation has returned. */
const REFUSED = {
  deep: ["part", "keep state", "ask default", "call input", "call beside another", "map input"],
  surrogate: ["step name", "receive name", "keep name"],
};

function allowedOutcomes(operation, value) {
  if (value in REFUSED) return ["raised"];
  // Node itself throws a TypeError when it formats the stack of such an error.
  if (operation === "handler error" && value === "unreadable") return ["failed with Fatal", "failed with TypeError"];
  if (ENDINGS.includes(operation)) return ["failed with Fatal"];
  if (NEVER_SERIALIZED.includes(operation)) return ["accepted", "raised"];
  // A record stores such a number with a tag.
  return RESULTS.includes(operation) && value === "number" ? ["accepted"] : ["raised"];
}

async function checkOperation(project, operation, value) {
  const task = await project.submit([["badValue", operation, value]], { conversation: randomUUID() });
  const outcome = await until(`the task with the value "${value}" ends`, async () => {
    const { status, output, error } = await project.record(task);
    return status === "failed" ? `failed with ${error.type}` : output;
  });
  assert.ok(allowedOutcomes(operation, value).includes(outcome), `${value}: ${outcome}`);
}

const program = (name) => path.join(import.meta.dirname, "programs", name);
const LIBRARIES = {
  python: { command: [PYTHON, program("bad_values.py")] },
  typescript: { command: [...NODE, program("bad-values.mjs")] },
  // The compiler rejects a bad value in the other places.
  rust: { operations: [...RESULTS, ...INPUTS], values: ["object"], refused: { deep: REFUSED.deep } },
};

describe("values that cannot be serialized", { timeout: 600_000 }, () => {
  const open = onNode();

  for (const [language, { command, operations = OPERATIONS, values = VALUES, refused = REFUSED }] of Object.entries(
    LIBRARIES,
  ))
    test(language, async (t) => {
      const project = await open(t, language);
      const worker = await (command ? project.start(command).says(/Serving/) : project.worker());
      for (const operation of operations) {
        await t.test(operation, () => Promise.all(values.map((value) => checkOperation(project, operation, value))));
        assert.equal(worker.code, undefined, "the worker is still running");
      }
      for (const [value, places] of Object.entries(refused))
        await t.test(value, () => Promise.all(places.map((operation) => checkOperation(project, operation, value))));
    });
});
