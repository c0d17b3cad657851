// An agent of the OpenAI Agents SDK does on Muster what it does without, also after a crash.

import assert from "node:assert/strict";
import { test } from "node:test";
import { sized } from "../harness/size.mjs";
import { pytest } from "./lib/pytest.mjs";

// One process for all files, since the SDK takes seconds to import.
const FILES = [
  "tests/frameworks/python/test_openai_agents.py",
  "tests/frameworks/python/test_openai_agents_context.py",
  "tests/frameworks/python/test_openai_agents_providers.py",
  "tests/frameworks/python/test_openai_agents_steering.py",
  "examples/openai-agents/test_travel.py",
];

test("the OpenAI Agents SDK's patterns, and its example", { timeout: sized(600_000, 3_600_000) }, async (t) => {
  assert.ok((await pytest(t, FILES)) >= 42);
});
