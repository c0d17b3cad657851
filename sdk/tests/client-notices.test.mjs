// Checks the warnings about results that a client or a history would otherwise shorten silently.

import assert from "node:assert/strict";
import { test } from "node:test";
import { historyOf } from "../typescript/dist/client/history/history.js";
import { shorteningListeners } from "../typescript/dist/client/history/normalization.js";
import { Client } from "../typescript/dist/client/index.js";

/** Returns a function that takes the lines logged since its last call. */
function logOf(t) {
  const lines = [];
  for (const method of ["warn", "error"]) t.mock.method(console, method, (line) => lines.push(line));
  return () => lines.splice(0).join("\n");
}

function clientOf(t, respond) {
  const client = new Client({ url: "http://127.0.0.1:1", key: "key" });
  t.mock.method(globalThis, "fetch", async () => Response.json(respond()));
  return client;
}

test("a list warns once if the default limit cuts it short", async (t) => {
  const logged = logOf(t);
  let count = 100;
  const client = clientOf(t, () => ({ data: Array(count).fill({}) }));
  assert.equal((await client.tasks()).length, 100);
  count = 101;
  await client.tasks({ limit: 100 });
  assert.equal(logged(), "");

  assert.equal((await client.tasks()).length, 100);
  assert.match(logged(), /`tasks\(\)` returned only the first 100/);
  await client.tasks();
  assert.equal(logged(), "");
});

test("the sellers that keep a deleted conversation's tasks are logged", async (t) => {
  const logged = logOf(t);
  const client = clientOf(t, () => ({ data: { remaining_with_sellers: ["seller"] } }));
  await client.conversation("chat").delete();
  assert.match(logged(), /The agents are: seller$/);
});

test("a program that never reads the system messages that anthropic() omits is warned", (t) => {
  const logged = logOf(t);
  let now = 0;
  t.mock.method(performance, "now", () => now);
  const history = historyOf([
    { context: [{ role: "system", parts: [{ type: "text", text: "Be kind." }] }], parts: [] },
  ]);
  history.anthropic();
  history.anthropic();
  assert.equal(logged(), "");

  now = 60_000;
  history.anthropic();
  assert.match(logged(), /has not called `system\(\)`/);
});

test("a tool's image that a message list leaves out is reported, unlike its text or its archive", () => {
  const shortened = ["image/png", "text/plain", "application/zip"].filter((mimeType) => {
    const data = btoa((mimeType === "text/plain" ? "a" : "\0").repeat(60));
    const history = historyOf([{ parts: [{ type: "tool_result", call: "a", output: { mimeType, data } }] }]);
    let isReported = false;
    shorteningListeners.set(history[0], () => (isReported = true));
    history.openai();
    return isReported;
  });
  assert.deepEqual(shortened, ["image/png"]);
});
