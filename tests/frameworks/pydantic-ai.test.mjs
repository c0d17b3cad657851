// An agent of pydantic-ai does on Muster what it does without.

import assert from "node:assert/strict";
import { test } from "node:test";
import { pytest } from "./lib/pytest.mjs";

const FILES = [
  "tests/frameworks/python/test_pydantic_ai.py",
  "tests/frameworks/python/test_pydantic_ai_providers.py",
  "tests/frameworks/python/test_pydantic_ai_replay.py",
  "tests/frameworks/python/test_pydantic_ai_steering.py",
  "tests/frameworks/python/test_pydantic_ai_turns.py",
  "tests/frameworks/python/test_pydantic_ai_upgrade.py",
  "tests/frameworks/python/test_pydantic_ai_usage.py",
  "examples/chat/test_chat.py",
];

// One process, since the framework takes seconds to import.
test("pydantic-ai: its patterns, later tries and turns, an upgrade, and the example", {
  timeout: 3_600_000,
}, async (t) => {
  assert.ok((await pytest(t, FILES)) >= 45);
});
