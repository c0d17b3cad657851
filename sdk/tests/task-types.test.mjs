// Where a typed input is found, its JSON Schema, and that the lists of options are the API's.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { test } from "node:test";
import { asTaskInput } from "../typescript/dist/client/typed/inputs.js";
import { TASK_OPTIONS, TURN_OPTIONS } from "../typescript/dist/client/tasks/options.js";
import { decodeInput, inputSchemaOf, taskType } from "../typescript/dist/client/typed/task-type.js";

const ofTests = createRequire(new URL("../../tests/package.json", import.meta.url));
const [{ z }, v, { toStandardJsonSchema }] = ["zod", "valibot", "@valibot/to-json-schema"].map((name) => ofTests(name));
const read = (file) => JSON.parse(readFileSync(new URL(file, import.meta.url), "utf8"));

for (const [library, { object, array, number, string }] of Object.entries({ zod: z, valibot: v })) {
  test(`the cases of inputs.json with ${library}`, async () => {
    const schemas = {
      order: object({ items: array(object({ count: number() })) }),
      note: object({ text: string() }),
      text: string(),
    };
    for (const { type, given, found, field } of read("inputs.json")) {
      const decoding = decodeInput(taskType("t", { input: schemas[type] }), given);
      if (field === undefined) assert.deepEqual(await decoding, found);
      else await assert.rejects(decoding, { code: "invalid_input", details: { field } });
    }
  });
}

test("an input that looks like a text or a message arrives as it is", async () => {
  const anything = taskType("t", { input: z.unknown() });
  for (const input of [{ text: "[1]" }, { text: "hello" }, { message: { parts: [] } }, { options: 1 }, "[1]", null]) {
    for (const hasOptions of [false, true])
      assert.deepEqual(await decodeInput(anything, asTaskInput(input, hasOptions)), input);
  }
});

test("a schema may be asynchronous, or want no input", async () => {
  const input = z.object({ number: z.int().refine(async (number) => number > 0, "too low") });
  await assert.rejects(decodeInput(taskType("t", { input }), { number: 0 }), /invalid at number: too low/);
  assert.equal(await decodeInput(taskType("t", { input: z.void() }), null), undefined);
});

test("the JSON Schema is the library's or the one that is given", () => {
  const of = (schemas) => inputSchemaOf(taskType("t", schemas));
  const input = v.object({ number: v.number() });
  assert.deepEqual(of({ input: z.object({ at: z.coerce.date(), n: z.int().default(1) }) }).required, ["at"]);
  assert.deepEqual(of({ input: toStandardJsonSchema(input) }).required, ["number"]);
  assert.equal(of({ input }), undefined);
  assert.deepEqual(of({ input, inputSchema: { type: "object" } }), { type: "object" });
  assert.throws(() => of({ input: toStandardJsonSchema(v.date()) }), /must set `inputSchema`/);
  assert.throws(() => of({ output: { type: "object" } }), /the output of "t" cannot be validated/);
});

test("the options are the fields of the API's requests", () => {
  const { TaskRequest, TurnRequest } = read("../../docs/openapi.json").components.schemas;
  assert.deepEqual(
    new Set([...TASK_OPTIONS, "input"]),
    new Set([...Object.keys(TaskRequest.properties), "options", "files"]),
  );
  assert.deepEqual(
    new Set([...TURN_OPTIONS, "message", "instruction"]),
    new Set([...Object.keys(TurnRequest.properties), "files"]),
  );
});
