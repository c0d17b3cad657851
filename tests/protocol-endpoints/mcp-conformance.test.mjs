// MCP's own conformance suite for the Tasks extension, against the MCP door.

import assert from "node:assert/strict";
import path from "node:path";
import { after, before, test } from "node:test";
import { NODE } from "../harness/javascript.mjs";
import { onQueues } from "../harness/queues.mjs";
import { sleep, until } from "../harness/server.mjs";
import { Program } from "../libraries/lib/project.mjs";
import { inspecting } from "./lib/http.mjs";
import { scriptedWorker } from "./lib/worker.mjs";

const SCENARIOS = [
  "tasks-lifecycle",
  "tasks-capability-negotiation",
  "tasks-wire-fields",
  "tasks-request-state-removal",
  "tasks-mrtr-input",
  "tasks-request-headers",
  "tasks-dispatch-and-envelope",
];
const world = onQueues();
let suite;
before(() => (suite = new Program([...NODE, path.join(import.meta.dirname, "lib/conformance.mjs")])));
after(() => suite.kill());

const argumentsOf = ({ input }) => input.message.parts.at(-1).data;
const asking =
  (...ids) =>
  ({ write, end, answer }) =>
    answer ? write("Done.") : end("release", { questions: ids.map((id) => ({ id, kind: "input" })) });

/** The tools that the suite calls. Those that it expects as tasks begin only once the door has replied with their task. */
function tools(replies) {
  const becomesTask = ({ id }) => until("the reply with the task", () => replies.some(({ text }) => text.includes(id)));
  return {
    greet: ({ write, task }) => write(`Hello, ${argumentsOf(task).name}!`),
    async slow_compute({ write, task }) {
      const { seconds } = argumentsOf(task);
      if (seconds > 0) await becomesTask(task).then(() => sleep(seconds * 1_000));
      await write("Done.");
    },
    failing_job: ({ end, task }) => becomesTask(task).then(() => end("fail", { error: "No.", retry: false })),
    protocol_error_job: ({ end }) => end("fail", { error: "No.", retry: true, retry_in_ms: 0 }),
    confirm_delete: asking("a"),
    multi_input: asking("a", "b"),
  };
}

/** The suite needs `greet` never to become a task. The door has no such tools, and waits only 500 ms for a client with the extension. */
function withoutTasksForGreet(body) {
  const request = JSON.parse(body);
  if (request.params?.name !== "greet") return body;
  delete request.params._meta?.["io.modelcontextprotocol/clientCapabilities"]?.extensions;
  return JSON.stringify(request);
}

for (const scenario of SCENARIOS) {
  test(`the door passes every check of the scenario ${scenario}`, async () => {
    const fleet = await world.fleet();
    const replies = [];
    const scripts = tools(replies);
    const capabilities = Object.keys(scripts);
    const agent = await fleet.agent({ capabilities });
    await scriptedWorker(fleet, { scripts, choose: ({ capability }) => capability, agent });
    const headers = { authorization: `Bearer ${fleet.client.key}` };
    const origin = await inspecting(world.open, world.server.url, { headers, replies, rewrite: withoutTasksForGreet });
    const url = `${origin}/mcp/tools/${capabilities}`;
    suite.out = "";
    suite.process.stdin.write(`server --scenario ${scenario} --url ${url}\n`);
    await suite.says(/The command has ended with \d+\n/);
    assert.ok(suite.out.includes(scenario), suite.out);
    assert.match(suite.out, /Passed: ([1-9]\d*)\/\1, 0 failed/);
  });
}
