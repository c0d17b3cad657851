// Runs the examples from the libraries' doc comments, as the generated reference prints them.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { runInThisContext } from "node:vm";
import { Worker } from "muster-agents";
import { TestServer } from "muster-agents/testing";
import { pytest } from "../frameworks/lib/pytest.mjs";
import { codeBlocks } from "../harness/manual.mjs";
import { binary, until } from "../harness/server.mjs";

process.env.MUSTER_BIN = path.resolve(binary());

test("the examples in the TypeScript reference produce the expected results", async (t) => {
  const muster = await TestServer.start();
  t.after(() => muster.close());
  const worker = new Worker();
  const printed = [];
  const log = (...words) => printed.push(words.join(" "));
  const execute = ({ code }) =>
    runInThisContext(`async (worker, client, console) => {${code}}`)(worker, muster.client, { log });
  const examples = await codeBlocks("docs/reference/typescript.md");
  const isHandler = ({ code }) => code.includes("worker.");

  for (const example of examples.filter(isHandler)) await execute(example);
  const writer = await muster.agent("writer");
  await muster.fund("10");
  await muster.serve(worker);
  await muster.serve(
    new Worker().task("write", { price: "2", floor: "2" }, () => "A draft."),
    { agent: writer },
  );
  for (const example of examples.filter((example) => !isHandler(example))) await execute(example);
  assert.deepEqual(printed, ["HELLO", "user good morning", "assistant GOOD MORNING"]);

  const result = async (...request) => (await muster.run(...request)).result;
  assert.match(await result("ticket"), /^Created ticket [\da-f-]{36}$/);
  assert.equal(await result("refund", null, { answers: [true] }), "Approved");
  assert.equal(await result("greet", null, { answers: ["Ada"] }), "Hello, Ada!");
  assert.equal(await result("headline", "news"), "# NEWS");
  assert.deepEqual(await result("shout-all", "a b"), { a: "A", b: "B" });
  assert.deepEqual(await result("find-writers"), ["writer"]);
  assert.equal(await result("hire-writer", "a poem"), "A draft.");
  assert.equal(await result("count-words", "a b", { up_to: "1" }), 2);
  assert.deepEqual([await muster.balance(writer), await muster.balance()], ["2", "8.1"]);
  await result("book", null, { answers: [true] });
  await until("the cleanup runs", () => printed.includes("Releasing 12A after the task completed"));
  await result("thank", { agentId: muster.workerId });
  await until("the message arrives", () => printed.includes("Received: Thank you!"));
  assert.equal(await result("remind", "renew"), "Reminder: renew");
});

test("the examples in the Python reference produce the expected results", async (t) => {
  assert.equal(await pytest(t, ["tests/libraries/programs/test_reference_examples.py"]), 1);
});
