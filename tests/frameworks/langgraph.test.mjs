// A graph of LangGraph does on Muster what it does without.

import assert from "node:assert/strict";
import { test } from "node:test";
import { pytest } from "./lib/pytest.mjs";

const FILES = [
  "tests/frameworks/python/test_langgraph_edges.py",
  "tests/frameworks/python/test_langgraph_publishing.py",
  "tests/frameworks/python/test_langgraph_patterns.py",
  "tests/frameworks/python/test_langgraph_providers.py",
  "tests/frameworks/python/test_langgraph_runs.py",
  "tests/frameworks/python/test_langgraph_saver.py",
  "tests/frameworks/python/test_langgraph_steering.py",
  "tests/frameworks/python/test_langgraph_upgrade.py",
  "tests/frameworks/python/test_langgraph_usage.py",
  "examples/langgraph/test_graph.py",
];

// One process, since the framework takes seconds to import.
test("LangGraph: its patterns, tries and turns, the checkpointer, an upgrade, and the example", {
  timeout: 3_600_000,
}, async (t) => {
  assert.ok((await pytest(t, FILES)) >= 53);
});
