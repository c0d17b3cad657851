// The tests that run the code blocks of the pages about writing workers.
// ../code-blocks.test.mjs describes the format.

const PACKAGES = "tests/libraries/packages.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";
const LONG_RUNNING = "tests/manual/long-running.test.mjs";

export default {
  "docs/libraries.md": [
    ["The first minute", "js rust", PACKAGES],
    ["A worker", "python js rust", PACKAGES],
    ["A caller", "python js rust", PACKAGES],
  ],
  "docs/testing.md": [
    ["A first test", "python js", PACKAGES],
    ["Agents that hire and pay", "python", "tests/libraries/programs/test_kit_market.py"],
  ],
  "docs/typed-tasks.md": [
    ["Python", "python", "tests/libraries/typed.test.mjs"],
    ["TypeScript", "js", "tests/libraries/typed.test.mjs"],
  ],
  "docs/tutorial.md": [
    ["Start Muster", "sh", TUTORIAL],
    ["Write the worker", "python sh", TUTORIAL],
    ["Talk to it", "sh", TUTORIAL],
    ["Put it in a browser", "html python sh", TUTORIAL],
  ],
  "docs/approvals.md": [
    ["Asking", "python", TUTORIAL],
    ["Answering", "python", TUTORIAL],
  ],
  "docs/long-running.md": [
    ["A coding agent", "python sh", LONG_RUNNING],
    ["Steering", "python", LONG_RUNNING],
    ["Reporting errors to Sentry", "python", LONG_RUNNING],
  ],
};
