// The environment of a Python program that imports a framework.

import path from "node:path";
import { inRepository } from "../../harness/manual.mjs";
import { sized } from "../../harness/size.mjs";

/** `scripts/chaos` installs the clients of Anthropic and Google here. Only the full size uses them. */
const PROVIDERS = sized([], [inRepository("target/python-providers")]);

/** Python runs site/sitecustomize.py first, which saves a third of such a program's start. */
export const FRAMEWORK_ENV = {
  PYTHONPATH: [inRepository("sdk/python/src"), path.join(import.meta.dirname, "site"), ...PROVIDERS].join(
    path.delimiter,
  ),
};
