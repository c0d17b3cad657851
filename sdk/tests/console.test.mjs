// A task's log reveals no more than the process prints. Each case needs a process with its own console.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { test } from "node:test";

function storedLines(setup) {
  const program = `
    import { writeSync } from "node:fs";
    import { format } from "node:util";
    import { TaskModel } from ${JSON.stringify(new URL("task-model.mjs", import.meta.url))};
    const redact = (text) => String(text).replaceAll("canary", "***");
    ${setup}
    const model = new TaskModel();
    await model.run(() => {
      console.log("pay %s", "canary");
      console.info("hello");
      writeSync(1, JSON.stringify(model.attempt.replay.logs.take().map(({ message }) => message)));
    });`;
  const output = execFileSync(process.execPath, ["--input-type=module", "-e", program], { encoding: "utf8" });
  return JSON.parse(output.split("\n").at(-1));
}

test("what a wrapper of the console removes or drops is not stored, and what it adds is left out", () => {
  const wrappers = `
    const { log } = console;
    console.log = (...values) => log(redact(format(...values)));
    console.info = (...values) => console.log("12:00", ...values);`;
  assert.deepEqual(storedLines(wrappers), ["pay ***", "hello"]);
  assert.deepEqual(storedLines("console.log = () => {};"), ["hello"]);
});

test("what a wrapper of stdout removes is not stored", () => {
  const wrapper = `
    const write = process.stdout.write.bind(process.stdout);
    process.stdout.write = (text, ...rest) => write(redact(text), ...rest);`;
  assert.deepEqual(storedLines(wrapper), ["pay ***", "hello"]);
});
