// The tests that run the code blocks of the pages about tasks, conversations and fleets.
// ../code-blocks.test.mjs describes the format.

const REST = "tests/manual/rest.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";
const DOORS = "tests/doors/example.test.mjs";
const VECTORS = [
  "negotiation.offer",
  "negotiation.accept",
  "negotiation.agreement",
  "payment.propose",
  "payment.ack",
  "payment.close",
  "message",
  "agent.public_key",
];

export default {
  "docs/conversations.md": [["State across turns", "python", "tests/manual/states.test.mjs"]],
  "docs/reference/conversations.md": [["Without a library", "sh", REST]],
  "docs/fleet.md": [["Next steps", "sh", "tests/examples/fleet.test.mjs"]],
  "docs/react.md": ["The client", "A chat", "The user's conversations", "A task and its children"].map((heading) => [
    heading,
    "jsx",
    DOORS,
  ]),
  "docs/reference/end-users.md": [["Without a library", "sh", REST]],
  "docs/waiting.md": [["Try it", "sh", REST]],
  "docs/messages.md": [
    ["Sending and receiving", "sh", REST],
    ["Handoffs", "text", { cannotRun: "it lists a payload's fields and is not code" }],
  ],
  "docs/money.md": [["Ledger", "sh", REST]],
  "docs/rules.md": [
    "Tag your tasks",
    "Limit concurrency",
    "Limit open tasks",
    "Fair queueing",
    "Count what tasks use",
    "Limit the request rate",
    "Cap the cost",
    "Pause during an incident",
    "Find and retry many tasks",
  ].map((heading) => [heading, "python", "tests/manual/rules.test.mjs"]),
  "docs/schedules.md": [
    "Run something every day",
    "Debounce",
    "Proactive messages",
    "Wait for an event",
    "Let a service call back",
  ].map((heading) => [heading, "python", "tests/manual/schedules.test.mjs"]),
  "docs/signing.md": [
    ["", "js", EXAMPLES],
    ...VECTORS.map((purpose) => [`\`${purpose}\``, "text", "protocol/src/signing/statement/tests.rs"]),
  ],
  "docs/streams.md": [
    ["Many chunks in one request", "sh", REST],
    ["Two-way streams", "js", "tests/phoenix/rejoining.test.mjs"],
  ],
  "docs/tasks.md": [["Try it", "sh", EXAMPLES]],
  "docs/webhooks.md": [["Receiving", "json python", EXAMPLES]],
};
