// What mypy and tsc accept and refuse. The files in programs/types mark each error that is expected.

import { test } from "node:test";
import { inRepository } from "../harness/manual.mjs";
import { Project, PYTHON } from "./lib/project.mjs";

const cases = (name) => inRepository(`tests/libraries/programs/types/${name}`);

async function passes(t, command, env) {
  const checker = (await Project.empty(t)).start(command, env);
  if ((await checker.ended) !== 0) throw new Error(checker.out + checker.err);
}

test("mypy finds a wrong input, a misspelt option and a wrong part", (t) => {
  // The library's dependencies would take most of the time, and no case needs them.
  const flags = ["--strict", "--python-version=3.10", "--follow-imports=silent", "--no-site-packages"];
  return passes(t, [PYTHON, "-m", "mypy", ...flags, cases("cases.py")], { MYPYPATH: inRepository("sdk/python/src") });
});

test("tsc finds a wrong input, a misspelt option and a wrong part", (t) => {
  const flags = "--noEmit --strict --exactOptionalPropertyTypes --skipLibCheck --module nodenext --target es2022";
  const tsc = inRepository("sdk/typescript/node_modules/typescript/bin/tsc");
  return passes(t, [process.execPath, tsc, ...flags.split(" "), cases("cases.mts"), cases("fleet.mts")]);
});
