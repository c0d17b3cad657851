// An agent of the AI SDK handles a provider's broken and unusual responses. It uses the real provider classes.

import assert from "node:assert/strict";
import path from "node:path";
import { after, before, test } from "node:test";
import { TaskFailed, Worker } from "muster-agents";
import { run } from "muster-agents/ai-sdk";
import { TestServer } from "muster-agents/testing";
import { MODELS } from "../protocol-endpoints/lib/providers.mjs";
import { MockProvider } from "../harness/mock-provider.mjs";
import { binary, until } from "../harness/server.mjs";
import { isStepCount, runNatively, z } from "./lib/ai-sdk.mjs";
import { providerCases } from "./lib/provider-cases.mjs";

process.env.MUSTER_BIN = path.resolve(binary());
globalThis.AI_SDK_LOG_WARNINGS = false;

const cost = (_, usage) => usage.cachedTokens + usage.cacheWriteTokens + usage.reasoningTokens;
const inputSchema = z.object({ order: z.string().default("all") });
const deep = JSON.parse(`${"[".repeat(70)}${"]".repeat(70)}`);

let server, provider, current;
before(async () => {
  [server, provider] = await Promise.all([TestServer.start(), MockProvider.start()]);
  const worker = new Worker();
  worker.task("agent", (task) => run(task, current.settings, { cost, acceptTruncated: !current.error }));
  await server.serve(worker);
});
after(() => Promise.all([server.close(), provider.close()]));

function agentAt(api, replies) {
  const [{ url, requests }, cancelled] = [provider.lane(replies), []];
  const tools = {
    cancel: { inputSchema, execute: ({ order }) => cancelled.push(order) && `cancelled ${order}` },
    refund: { inputSchema, needsApproval: true, execute: () => cancelled.push("refund") },
    report: { inputSchema, execute: () => ({ mean: Number.NaN, error: new Error("no rows"), deep }) },
  };
  const model = MODELS[api]({ baseURL: url, apiKey: "none" });
  return { settings: { model, tools, stopWhen: isStepCount(5) }, requests, cancelled };
}

function inShort({ type, text, extra, event, ...part }) {
  if (extra?.["ai-sdk"]?.providerExecuted) return undefined;
  if (type === "text") return extra?.responses && `${extra.responses.phase}: ${text}`;
  if (type === "tool_call") return `${part.name} ${JSON.parse(part.arguments).order}`;
  return part.output ?? part.url ?? event?.url ?? event?.finishReason;
}

/** The kit's answers cannot have a reason. */
async function runDenied() {
  const token = await server.client.userToken("u1", { targets: ["agent"] });
  const task = await server.client.submit("agent", "go", { user: "u1" });
  const { id } = await until("the task asks", async () => (await task.questions())[0]);
  const response = await fetch(`${server.url}/api/v1/tasks/${task.id}/answers`, {
    method: "POST",
    headers: { authorization: `Bearer ${token}`, "content-type": "application/json" },
    body: JSON.stringify({ answers: [{ question: id, value: false, reason: "Offer a voucher" }] }),
  });
  assert.ok(response.ok);
  return { text: await task.result() };
}

for (const { name, api, replies, isNative, expected } of providerCases()) {
  test(`${api}: ${name}`, async () => {
    if (isNative) {
      const { settings, requests } = agentAt(api, replies);
      const running = runNatively(settings, [{ role: "user", content: "go" }]);
      expected.status = await running.then(
        () => "completed",
        () => "failed",
      );
      expected.requests = requests.length;
    }
    const { requests, cancelled } = (current = { ...agentAt(api, replies), error: expected.error });
    const running = replies[0].calls?.[0][0] === "refund" ? runDenied() : server.run("agent", "go");
    let failure;
    const outcome = await running.catch((error) => assert.ok((failure = error) instanceof TaskFailed, error));
    assert.ok(requests.length > 0);
    const seen = {
      status: outcome ? "completed" : "failed",
      error: failure?.code,
      text: outcome?.text,
      requests: requests.length,
      cancelled,
      usage: expected.usage && (await outcome.task.usage()).own,
      shown: expected.shown && outcome?.parts.map(inShort).filter(Boolean),
      warnings: outcome?.warnings?.map(({ code }) => code),
      told: expected.told?.filter((word) => JSON.stringify(requests.at(-1)).includes(word)),
    };
    assert.deepEqual(Object.fromEntries(Object.keys(expected).map((key) => [key, seen[key]])), expected);
  });
}
