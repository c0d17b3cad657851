// The manual's rolling summary, as it is printed.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { codeBlocks } from "../harness/manual.mjs";
import { onNode, textOf } from "../libraries/lib/project.mjs";

const BEFORE = `from muster_agents import Worker
worker = Worker()
def model(system, summary, recent): return f"{system} {summary} {len(recent)}"
def summarise(summary, recent, answer): return f"from {recent[0]['content']} to {recent[-1]['content']}"
`;

describe("the rolling summary", () => {
  const open = onNode();

  test("takes the place of the turns that it covers", async (t) => {
    const project = await open(t);
    const [{ code }] = await codeBlocks("docs/conversations.md", "State across turns");
    await (await project.startFile("worker.py", `${BEFORE}${code}\nworker.run()`)).says(/Serving/);
    const answers = [];
    const context = [{ role: "system", parts: [{ type: "text", text: "Be brief." }] }];
    for (let turn = 1; turn <= 13; turn += 1) {
      const options = { conversation: "c", ...(turn === 1 && { context }) };
      answers.push(await textOf(await project.client.submit("chat", `${turn}`, options)));
    }
    assert.deepEqual(answers.slice(-3), ["Be brief. None 21", "Be brief. from 1 to 11 1", "Be brief. from 1 to 11 3"]);
  });
});
