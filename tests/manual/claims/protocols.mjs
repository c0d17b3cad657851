// The tests that run the code blocks of the pages about protocols, frameworks and hosted agents.
// ../code-blocks.test.mjs describes the format.

const REST = "tests/manual/rest.test.mjs";
const CONNECT = "tests/manual/connect.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";
const HOSTED = "tests/hosted/package.test.mjs";
const REALTIME = "tests/manual/realtime.test.mjs";
const FRONT_ENDS = "tests/front-ends/pages.test.mjs";
const DOORS = "tests/doors/example.test.mjs";

export default {
  "docs/agents.md": [
    [
      "Build a shared counter",
      "sh",
      { cannotRun: "it makes a release build; tests/hosted/package.test.mjs runs its packaging step" },
    ],
    ["Build a shared counter", "sh js js html sh", HOSTED],
    ["Handle tasks and messages", "js", HOSTED],
  ],
  "docs/connect.md": [
    ["Python", "python python sh", CONNECT],
    ["Browser", "html sh", CONNECT],
    ["Frames", "text", CONNECT],
  ],
  "docs/endpoints/ai-sdk.md": [["", "jsx", DOORS]],
  ...Object.fromEntries(
    ["ag-ui", "a2a", "openai", "responses", "mcp"].map((door) => [`docs/endpoints/${door}.md`, [["", "js", DOORS]]]),
  ),
  "docs/projects.md": [["Bindings", "js", "tests/projects/site.test.mjs"]],
  "docs/endpoints/assistant-ui.md": [["", "jsx", FRONT_ENDS]],
  "docs/endpoints/copilotkit.md": [
    ["The backend", "js", FRONT_ENDS],
    ["The page", "jsx", FRONT_ENDS],
    ["A list of threads", "jsx", FRONT_ENDS],
  ],
  "docs/relay.md": [["", "sh", DOORS]],
  "docs/rest.md": [["Walkthrough", "sh python sh ts", REST]],
  "docs/realtime.md": [
    ["Channels in the libraries", "ts ts python", REALTIME],
    ["Getting started", "sh sh js python html", REALTIME],
    ["History and groups", "sh", REALTIME],
    ["Questions to people", "sh", REALTIME],
    ["Agents and tasks", "sh", REALTIME],
  ],
  "docs/mcp.md": [["Configuration", "json", TUTORIAL]],
};
