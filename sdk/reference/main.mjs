// Writes the pages of docs/reference, or checks them. scripts/reference runs it: main.mjs PYTHON write|check

/** @import { Entry, Library, Page } from "./library.js" */

import { execFileSync } from "node:child_process";
import { existsSync, readFileSync, writeFileSync } from "node:fs";
import { fileURLToPath } from "node:url";
import { pagesOf } from "./markdown.mjs";
import { readTypeScript } from "./read-typescript.mjs";

const INTRODUCTION =
  "[Workers and clients](../libraries.md) introduces the library, and [Concepts](../concepts.md) defines terms such " +
  "as capability, step, replay and parked.\n\nIn the examples, `worker` is a [`Worker`](#worker) and `client` is a " +
  "[`Client`](#client).";

/** @type {Page[]} */
const PYTHON = [
  {
    file: "python.md",
    title: "Python reference",
    introduction: `${INTRODUCTION} A question mark, as in \`tags?\`, marks a dict key that can be omitted.`,
    modules: ["", ".testing", ".langgraph", ".openai_agents", ".pydantic_ai"].map((name) => `muster_agents${name}`),
    first: ["Worker", "Task", "Client", "TaskHandle", "Conversation", "TaskType", "Step", "History", "TaskOptions"],
  },
];

const isHosted = (/** @type {Entry} */ entry) => entry.id.startsWith("hosted/");

/**
 * An entry that several modules export is described in the first of them.
 * @type {Page[]}
 */
const TYPESCRIPT = [
  {
    file: "typescript.md",
    title: "TypeScript reference",
    introduction: `${INTRODUCTION} The [front-end reference](typescript-front-ends.md) covers the React hooks.`,
    modules: ["", "/client", "/testing", "/ai-sdk"].map((name) => `muster-agents${name}`),
    has: (entry) => !isHosted(entry),
    first: ["Worker", "WorkerTask", "Client", "TaskHandle", "Conversation", "taskType", "History", "TaskOptions"],
  },
  {
    file: "typescript-front-ends.md",
    title: "TypeScript reference: front ends",
    introduction:
      "[React](../react.md), [assistant-ui](../react.md#assistant-ui) and [CopilotKit](../endpoints/ag-ui.md#copilotkit) " +
      "explain how to use these modules.",
    modules: ["/react", "/assistant-ui", "/copilotkit"].map((name) => `muster-agents${name}`),
    first: ["UserClient", "chatOptions", "useLiveChat"],
  },
  {
    file: "typescript-hosted.md",
    title: "TypeScript reference: hosted agents",
    introduction:
      "A hosted agent is a class that you write. Each *instance* of the class has a name and its own stored state. " +
      "A *host* is your process that runs the instances. [Hosted agents](../hosted-agents.md) explains how to use this API.",
    modules: ["muster-agents"],
    has: isHosted,
    first: ["Agent", "Connection", "host", "Host"],
  },
];

/** @param {string} python @returns {Library} */
function readPython(python) {
  const reader = fileURLToPath(new URL("read_python.py", import.meta.url));
  return JSON.parse(execFileSync(python, [reader], { encoding: "utf8", stdio: ["ignore", "pipe", "inherit"] }));
}

/**
 * A field's name may say all. An export and a method need a sentence.
 * @param {Library} library
 * @param {Page[]} pages
 */
function problemsOf({ modules, entries }, pages) {
  const unplaced = Object.keys(modules).filter((name) => !pages.some((page) => page.modules.includes(name)));
  const exported = new Set(Object.values(modules).flatMap(Object.values));
  const described = [...exported].flatMap((id) => [
    entries[id],
    ...entries[id].members.filter(({ kind }) => kind === "function"),
  ]);
  return [
    ...unplaced.map((name) => `${name} needs a page in sdk/reference/main.mjs`),
    ...described.filter(({ doc }) => !doc).map(({ id }) => `${id} is public, and so needs a doc comment`),
  ];
}

const [interpreter, mode] = process.argv.slice(2);
const python = readPython(interpreter);
const typescript = readTypeScript();
const problems = [...problemsOf(python, PYTHON), ...problemsOf(typescript, TYPESCRIPT)];
const texts = {
  ...pagesOf(python, PYTHON),
  ...pagesOf(typescript, TYPESCRIPT),
};
for (const [name, text] of Object.entries(texts)) {
  const file = new URL(`../../docs/reference/${name}`, import.meta.url);
  if (existsSync(file) && readFileSync(file, "utf8") === text) continue;
  if (mode === "write") writeFileSync(file, text);
  else problems.push(`docs/reference/${name} is stale; run scripts/reference pages`);
}
for (const problem of problems) console.error(problem);
process.exitCode = problems.length > 0 ? 1 : 0;
