// The tests that run the code blocks of the pages about writing workers.
// ../code-blocks.test.mjs describes the format.

const PACKAGES = "tests/libraries/packages.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";
const LONG_RUNNING = "tests/manual/long-running.test.mjs";

export default {
  "docs/libraries.md": [
    ["Run your first worker", "js rust", PACKAGES],
    ["Write a handler", "python js rust", PACKAGES],
    ["Write a client", "python js rust", PACKAGES],
  ],
  "docs/testing.md": [
    ["A first test", "python js", PACKAGES],
    ["Agents that hire and pay", "python", "tests/libraries/programs/test_kit_market.py"],
  ],
  "docs/tutorial.md": [
    ["Start Muster", "sh", TUTORIAL],
    ["Write the worker", "python sh", TUTORIAL],
    ["Talk to it", "sh", TUTORIAL],
    ["Put it in a browser", "html python sh", TUTORIAL],
  ],
  "docs/long-running.md": [
    ["A coding agent", "python sh", LONG_RUNNING],
    ["Steering", "python", LONG_RUNNING],
    ["Reporting errors to Sentry", "python", LONG_RUNNING],
  ],
};
