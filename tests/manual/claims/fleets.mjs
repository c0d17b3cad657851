// The tests that run the code blocks of the pages about fleets and payments.
// ../code-blocks.test.mjs describes the format.

const REST = "tests/manual/rest.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";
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
  "docs/fleet.md": [["A larger example", "sh", "tests/examples/fleet.test.mjs"]],
  "docs/messages.md": [
    ["Sending and receiving", "sh", REST],
    ["Handoffs", "text", { cannotRun: "it lists a payload's fields and is not code" }],
  ],
  "docs/money.md": [["Ledger", "sh", REST]],
  "docs/protocol/payments.md": [
    ["", "js", EXAMPLES],
    ...VECTORS.map((purpose) => [`\`${purpose}\``, "text", "protocol/src/signing/statement/tests.rs"]),
  ],
};
