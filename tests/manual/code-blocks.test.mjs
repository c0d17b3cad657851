// Every code block of README.md and docs/ is claimed by the test that runs it, or has a reason why none can.

import assert from "node:assert/strict";
import { readdir, readFile } from "node:fs/promises";
import path from "node:path";
import { test } from "node:test";
import { codeBlocks, inRepository, parseBlocks } from "../harness/manual.mjs";

const REST = "tests/manual/rest.test.mjs";
const PACKAGES = "tests/libraries/packages.test.mjs";
const CONNECT = "tests/manual/connect.test.mjs";
const EXAMPLES = "tests/manual/examples.test.mjs";
const TUTORIAL = "tests/manual/tutorial.test.mjs";
const HOSTED = "tests/hosted/package.test.mjs";
const REALTIME = "tests/manual/realtime.test.mjs";
const FLEET = "tests/manual/fleet.test.mjs";
const LONG_RUNNING = "tests/manual/long-running.test.mjs";
const FRONT_ENDS = "tests/front-ends/pages.test.mjs";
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

/** By page, in its order: [second-level heading, the blocks' languages, the test file or { cannotRun }]. */
const CLAIMS = {
  "README.md": [
    ["", "sh", { cannotRun: "it makes a release build and starts these tests; demo.test.mjs runs the demo" }],
    ["Quick start", "python sh", PACKAGES],
  ],
  "docs/agents.md": [
    [
      "Five minutes",
      "sh",
      { cannotRun: "it makes a release build; tests/hosted/package.test.mjs runs its packaging step" },
    ],
    ["Five minutes", "sh js js html sh", HOSTED],
    ["In the marketplace", "js", HOSTED],
  ],
  "docs/cluster.md": [
    ["From one node to a cluster", "sh", EXAMPLES],
    ["Setup", "sh", EXAMPLES],
  ],
  "docs/configuration.md": [["The defaults as a file", "toml", EXAMPLES]],
  "docs/connect.md": [
    ["Python", "python python sh", CONNECT],
    ["Browser", "html sh", CONNECT],
    ["Frames", "text", CONNECT],
  ],
  "docs/conversations.md": [
    ["State across turns", "python", "tests/manual/states.test.mjs"],
    ["Without a library", "sh", REST],
  ],
  "docs/data.md": [["Continuous backup", "sh sh", "tests/store/files.test.mjs"]],
  "docs/endpoints/ai-sdk.md": [["", "jsx", DOORS]],
  ...Object.fromEntries(
    ["ag-ui", "a2a", "openai", "responses", "mcp"].map((door) => [`docs/endpoints/${door}.md`, [["", "js", DOORS]]]),
  ),
  "docs/files.md": [["Read and write a file", "python python", "tests/manual/files.test.mjs"]],
  "docs/fleet.md": [
    ["", "sh", "tests/examples/fleet.test.mjs"],
    ["Sell and buy work", "python python", FLEET],
    ["How a price is agreed", "python", FLEET],
    ["Pay for what was used", "python python python", FLEET],
    ["Send messages", "python js", FLEET],
    ["Vote in a team", "python python python js", FLEET],
  ],
  "docs/projects.md": [["Bindings", "js", "tests/projects/site.test.mjs"]],
  "docs/react.md": ["The client", "A chat", "The user's conversations", "A task and its children"].map((heading) => [
    heading,
    "jsx",
    DOORS,
  ]),
  "docs/endpoints/assistant-ui.md": [["", "jsx", FRONT_ENDS]],
  "docs/endpoints/copilotkit.md": [
    ["The backend", "js", FRONT_ENDS],
    ["The page", "jsx", FRONT_ENDS],
    ["A list of threads", "jsx", FRONT_ENDS],
  ],
  "docs/relay.md": [["", "sh", DOORS]],
  "docs/end-users.md": [["Without a library", "sh", REST]],
  "docs/waiting.md": [["Try it", "sh", REST]],
  "docs/libraries.md": [
    ["The first minute", "js rust", PACKAGES],
    ["A worker", "python js rust", PACKAGES],
    ["A caller", "python js rust", PACKAGES],
  ],
  "docs/rest.md": [["Walkthrough", "sh python sh ts", REST]],
  "docs/messages.md": [
    ["Sending and receiving", "sh", REST],
    ["Handoffs", "text", { cannotRun: "it lists a payload's fields and is not code" }],
  ],
  "docs/money.md": [["Ledger", "sh", REST]],
  "docs/node.md": [
    ["", "sh", EXAMPLES],
    ["TLS and origins", "sh", EXAMPLES],
    ["Backup and restore", "sh", REST],
  ],
  "docs/operations.md": [
    ["Finalize an upgrade", "sh", "tests/operations/rollback.test.mjs"],
    ["Rotate the database password", "sh", "tests/operations/rotation.test.mjs"],
  ],
  "docs/realtime.md": [
    ["Getting started", "sh sh js python html", REALTIME],
    ["History and groups", "sh", REALTIME],
    ["Questions to people", "sh", REALTIME],
    ["Agents and tasks", "sh", REALTIME],
  ],
  "docs/restore.md": [
    ["The embedded store", "sh sh", "tests/store/restore.test.mjs"],
    ["PostgreSQL", "sh sh", "tests/store/restore.test.mjs"],
    ["Snapshots", "sh", "tests/store/restore.test.mjs"],
  ],
  "docs/rules.md": [
    "Tag your tasks",
    "At most 3 for each customer",
    "Limit open tasks",
    "Let customers take turns",
    "Count what tasks use",
    "Stay under the provider's rate",
    "Cap the cost",
    "Pause during an incident",
    "Find and retry many tasks",
  ].map((heading) => [heading, "python", "tests/manual/rules.test.mjs"]),
  "docs/schedules.md": [
    "Run something every day",
    "Debounce",
    "Speak first",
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
  "docs/mcp.md": [["Configuration", "json", TUTORIAL]],
  "docs/webhooks.md": [["Receiving", "json python", EXAMPLES]],
};

/** Pages whose own tests answer for all their blocks. */
const WHOLE_PAGES = {
  "docs/commands.md": "tests/commands/*",
  "docs/console.md": "tests/console/*",
  "docs/install.md": "tests/deploy/packages.test.mjs",
};

/** `files` is a path, which may end with `*`. */
async function assertReads(files, page) {
  const folder = inRepository(path.dirname(files));
  const prefix = path.basename(files).replace("*", "");
  const entries = (await readdir(folder, { withFileTypes: true })).filter(
    (entry) => entry.isFile() && entry.name.startsWith(prefix),
  );
  const sources = await Promise.all(entries.map(({ name }) => readFile(path.join(folder, name), "utf8")));
  assert.ok(
    sources.some((source) => source.includes(`${page}"`)),
    `${files} does not read ${page}`,
  );
}

const pages = (await readdir(inRepository("docs"), { recursive: true }))
  .filter((name) => name.endsWith(".md"))
  .map((name) => `docs/${name}`);

for (const page of new Set([...Object.keys(CLAIMS), ...pages])) {
  test(`${page}: every code block is claimed`, async () => {
    const found = (await codeBlocks(page)).map(({ heading, language }) => `${heading}: ${language}`);
    if (page in WHOLE_PAGES && found.length > 0) return assertReads(WHOLE_PAGES[page], page);
    const claims = CLAIMS[page] ?? [];
    const claimed = claims.flatMap(([heading, languages]) =>
      languages.split(" ").map((language) => `${heading}: ${language}`),
    );
    assert.deepEqual(
      found,
      claimed,
      `run each block in a test, then update CLAIMS\nfound:   ${found.join(" | ")}\nclaimed: ${claimed.join(" | ")}`,
    );
    for (const [, , by] of claims) if (!by.cannotRun) await assertReads(by, page);
  });
}

test("blocks are found without a language, in lists and quotes, and behind any fence", () => {
  const text =
    "```\n## code\n```\n## One\n* item\n  ```sh title\n  a\n  ```\n> ~~~js\n> b\n> ~~~\n## Two\n````md\n```\n````\n";
  assert.deepEqual(
    parseBlocks(text).map(({ heading, language }) => [heading, language]),
    [
      ["", ""],
      ["One", "sh"],
      ["One", "js"],
      ["Two", "md"],
    ],
  );
});
