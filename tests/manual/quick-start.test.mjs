// The README's quick start, from a clone and without any package of Muster.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { test } from "node:test";
import { INSTALL_MS, inRepository, Terminal } from "../harness/manual.mjs";

test("the quick start installs the library and streams an answer", async (t) => {
  const terminal = await Terminal.open({ CHECKOUT: inRepository(""), PYTHONPATH: "" });
  t.after(() => terminal.close());
  const [install, worker, commands] = await terminal.examples("README.md", "Quick start");
  // The tests' own binary takes the place of a second build.
  await terminal.paste(`mkdir -p clone/target/debug; mv muster clone/target/debug; cd clone
    git -C "$CHECKOUT" ls-files -z LICENSE docs sdk/python scripts '*.md' | tar c -C "$CHECKOUT" --null -T - | tar x
    export MUSTER_HTTP_LISTEN=127.0.0.1:${terminal.port}`);
  assert.ok(install.startsWith("cargo build\n"));
  await terminal.paste(install.replace("cargo build\n", ""), INSTALL_MS);
  await writeFile(terminal.home.file("hello-muster/worker.py"), worker);

  const [dev, startWorker, run] = commands.split("\n").map((line) => line.split("#")[0]);
  await terminal.paste(`${dev} &`);
  await terminal.prints("Console:", 0);
  await terminal.paste(`${startWorker} >/dev/null 2>&1 &`);
  assert.match(await terminal.paste(`${run} >answer; cat answer`), /HELLO FROM MUSTER/);
});
