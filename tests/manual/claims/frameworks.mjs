// The tests that run the code blocks of the pages about agent frameworks and hosted agents.
// ../code-blocks.test.mjs describes the format.

const HOSTED = "tests/hosted/package.test.mjs";
const DOORS = "tests/protocol-endpoints/example.test.mjs";

export default {
  "docs/hosted-agents.md": [
    [
      "Build a shared counter",
      "sh",
      { cannotRun: "it makes a release build; tests/hosted/package.test.mjs runs its packaging step" },
    ],
    ["Build a shared counter", "sh js js html sh", HOSTED],
    ["Handle tasks and messages", "js", HOSTED],
  ],
  "docs/cloudflare.md": [
    ["Bindings", "js", "tests/projects/site.test.mjs"],
    ["Renaming and moving data", "json", "tests/projects/site.test.mjs"],
  ],
  "docs/relay.md": [["", "sh", DOORS]],
};
