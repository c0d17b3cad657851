// The tests that run the code blocks of the README and the configuration page.
// ../code-blocks.test.mjs describes the format.

const PACKAGES = "tests/libraries/packages.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";

export default {
  "README.md": [
    ["", "sh", { cannotRun: "it starts these tests; demo.test.mjs runs the demo" }],
    ["A fleet in a dozen lines", "python python", "tests/manual/readme-fleet.test.mjs"],
    ["Quick start", "bash", "tests/manual/quick-start.test.mjs"],
    ["Quick start", "python sh", PACKAGES],
  ],
  "docs/configuration.md": [["The defaults as a file", "toml", EXAMPLES]],
};
