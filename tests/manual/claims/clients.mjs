// The tests that run the code blocks of the pages about chats and their clients.
// ../code-blocks.test.mjs describes the format.

const REST = "tests/manual/rest.test.mjs";
const DOORS = "tests/doors/example.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";
const FRONT_ENDS = "tests/front-ends/pages.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";

export default {
  "docs/conversations.md": [["State across turns", "python", "tests/manual/states.test.mjs"]],
  "docs/reference/conversations.md": [["Without a library", "sh", REST]],
  "docs/react.md": ["The client", "A chat", "The user's conversations", "A task and its children"].map((heading) => [
    heading,
    "jsx",
    DOORS,
  ]),
  "docs/reference/end-users.md": [["Without a library", "sh", REST]],
  "docs/webhooks.md": [["Receiving", "json python", EXAMPLES]],
  "docs/endpoints/ai-sdk.md": [["", "jsx", DOORS]],
  ...Object.fromEntries(
    ["ag-ui", "a2a", "openai", "responses", "mcp"].map((door) => [`docs/endpoints/${door}.md`, [["", "js", DOORS]]]),
  ),
  "docs/endpoints/assistant-ui.md": [["", "jsx", FRONT_ENDS]],
  "docs/endpoints/copilotkit.md": [
    ["The backend", "js", FRONT_ENDS],
    ["The page", "jsx", FRONT_ENDS],
    ["A list of threads", "jsx", FRONT_ENDS],
  ],
  "docs/mcp.md": [["Configuration", "json", TUTORIAL]],
};
