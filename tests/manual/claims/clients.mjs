// The tests that run the code blocks of the pages about chats and their clients.
// ../code-blocks.test.mjs describes the format.

const REST = "tests/manual/rest.test.mjs";
const DOORS = "tests/protocol-endpoints/example.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";
const FRONT_ENDS = "tests/front-ends/pages.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";

export default {
  "docs/conversations.md": [
    ["State across turns", "python", "tests/manual/states.test.mjs"],
    ["Without a library", "sh", REST],
  ],
  "docs/end-users.md": [["Without a library", "sh", REST]],
  "docs/react.md": [
    ["The client", "jsx", DOORS],
    ["A chat", "jsx", DOORS],
    ["The user's conversations", "jsx", DOORS],
    ["A task and its children", "jsx", DOORS],
    ["assistant-ui", "jsx", FRONT_ENDS],
  ],
  "docs/mcp.md": [
    ["Configuration", "json", TUTORIAL],
    ["Calling a worker as a tool", "js", DOORS],
  ],
  "docs/webhooks.md": [["Receiving", "json python", EXAMPLES]],
  "docs/endpoints/ai-sdk.md": [["", "jsx", DOORS]],
  "docs/endpoints/ag-ui.md": [
    ["", "js", DOORS],
    ["CopilotKit", "js jsx jsx jsx", FRONT_ENDS],
  ],
  "docs/endpoints/a2a.md": [["", "js", DOORS]],
  "docs/endpoints/openai.md": [
    ["Chat Completions", "js", DOORS],
    ["Responses", "js", DOORS],
  ],
};
