// Runs files of pytest on the Python library's source, with the node under test as the kit's binary.

import assert from "node:assert/strict";
import path from "node:path";
import { inRepository } from "../../harness/manual.mjs";
import { MockProvider } from "../../harness/mock-provider.mjs";
import { binary } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { Project, PYTHON } from "../../libraries/lib/project.mjs";
import { providerCases } from "./provider-cases.mjs";
import { FRAMEWORK_ENV } from "./python-env.mjs";

/** Fails unless all tests pass. Returns how many there were. */
export async function pytest(t, files) {
  const options = ["-m", "pytest", "-q", "-p", "muster_agents._pytest_plugin", "-p", "no:cacheprovider"];
  const provider = await MockProvider.start();
  t.after(() => provider.close());
  const settings = {
    TEST_PROVIDER_URL: provider.url,
    TEST_PROVIDER_CASES: JSON.stringify(providerCases()),
    MUSTER_BIN: path.resolve(binary()),
    PYTEST_DISABLE_PLUGIN_AUTOLOAD: "1",
    TEST_FULL_SIZE: sized("", "1"),
    ...FRAMEWORK_ENV,
  };
  const project = await Project.empty(t);
  const program = project.start([PYTHON, ...options, ...files.map((file) => inRepository(file))], settings);
  assert.equal(await program.ended, 0, program.out.slice(-20_000) + program.err.slice(-2_000));
  assert.doesNotMatch(program.out, /\d+ (skipped|xfailed)/);
  return Number(program.out.match(/(\d+) passed/)[1]);
}
