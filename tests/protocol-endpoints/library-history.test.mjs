// The AI SDK takes the libraries' model messages. tests/libraries/history.test.mjs shows that all three give the same.

import assert from "node:assert/strict";
import { test } from "node:test";
import { historyOf } from "../../sdk/typescript/dist/client/history/history.js";
import { conversations } from "../libraries/lib/histories.mjs";

const ANSWER = {
  content: [{ type: "text", text: "Yes." }],
  finishReason: { unified: "stop" },
  usage: { inputTokens: {}, outputTokens: {} },
  warnings: [],
};

for (const name of ["ai", "ai-6"]) {
  test(`${name} makes a prompt of each made-up history`, async () => {
    const { generateText, modelMessageSchema } = await import(name);
    const { MockLanguageModelV3 } = await import(`${name}/test`);
    // The model takes every link, so the SDK downloads none.
    const model = new MockLanguageModelV3({ doGenerate: ANSWER, supportedUrls: { "*/*": [/^/] } });
    const download = async (links) =>
      links.map(({ url, isUrlSupportedByModel }) =>
        isUrlSupportedByModel ? null : assert.fail(`it downloads ${url}`),
      );
    for (const { title, turns } of conversations(100)) {
      const messages = historyOf(turns).aiSdk();
      for (const message of messages) assert.deepEqual(modelMessageSchema.parse(message), message, title);
      await generateText({ model, messages, allowSystemInMessages: true, experimental_download: download });
      const rolesOf = (list) => list.map(({ role }) => role);
      assert.deepEqual(rolesOf(model.doGenerateCalls.at(-1).prompt), rolesOf(messages), title);
    }
  });
}
