// The page of errors must list every code. Task errors and library errors have no central table, so this test finds them
// in the sources by the ways in which they are constructed.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { test } from "node:test";

const ROOT = new URL("../../", import.meta.url);
const read = (path) => readFileSync(new URL(path, ROOT), "utf8");

const CLASSES = "MusterError|InvalidRequest|Unauthorized|NotFound|Conflict|Unavailable|Restarted";
/** A call of an error class whose second argument is a literal code. The message may contain nested parentheses. */
const CONSTRUCTOR = new RegExp(
  String.raw`\b(?:${CLASSES})\((?:[^()]|\((?:[^()]|\([^()]*\))*\))*?,\s*"(\w+)"\s*[,)]`,
  "g",
);

/** Each entry has a folder, a pattern that captures codes, and one code that proves that the pattern still works. */
const SEARCHES = [
  ["sdk/python/src", CONSTRUCTOR, "unreachable"],
  ["sdk/typescript/src", CONSTRUCTOR, "unreachable"],
  ["sdk/rust/src", /\b(?:coded|decode(?:::<T>)?)\(\s*"(\w+)",/g, "claim_lost"],
  ["protocol/src", /"type": "([a-z_]+)",\s*"message":/g, "superseded"],
  // The names of timeline events begin with `task_`, and are not errors.
  ["protocol/src/tasks/lifecycle", /const \w+: &str = "(?!task_)([a-z]+_[a-z_]+)";/g, "tries_exhausted"],
  ["protocol/src/protocol_endpoints", /\b(?:permanent|error_event)\(\s*"(\w+)"/g, "malformed_response"],
  ["protocol/src/protocol_endpoints", /(-32_\d{3})/g, "-32009"],
  ["node/src/mcp", /(-32_\d{3})/g, "-32001"],
  ["protocol/src/protocol_endpoints", /const (?:INTERRUPTED|TASK_HELD): &str = "(\w+)"/g, "task_held"],
];

function codesIn(folder, pattern) {
  return readdirSync(new URL(folder, ROOT), { recursive: true })
    .filter((path) => /\.(py|rs|ts)$/.test(path) && !/\b(tests|fixture)\b/.test(path))
    .map((path) => read(`${folder}/${path}`).split(/#\[cfg\(test\)\]\s*mod \w+ \{/)[0])
    .flatMap((source) => [...source.matchAll(pattern)].map(([, code]) => code.replace("-32_", "-32")));
}

test("every error code in the sources has a row in the page of errors", () => {
  const firstCells = read("docs/errors.md")
    .match(/^\|[^|]+/gm)
    .join();
  const missing = SEARCHES.flatMap(([folder, pattern, example]) => {
    const codes = codesIn(folder, pattern);
    assert.ok(codes.includes(example), `${pattern} no longer finds ${example} in ${folder}`);
    return codes.filter((code) => !firstCells.includes(`\`${code}\``));
  });
  assert.deepEqual(missing, [], `add ${missing} to node/src/documents/errors.template, and run \`muster docs\``);
});

/** Like `SEARCHES`, for the codes of warnings. */
const WARNING_SEARCHES = [
  ["sdk/python/src", /\.warn\(\s*"(\w+)"/g, "no_progress"],
  ["sdk/typescript/src", /\battempt\.warn\(\s*"(\w+)"/g, "usage_missing"],
  ["protocol/src", /\bfrom_server\(\s*"(\w+)"/g, "event_unread"],
  ["actors/src", /\bfrom_server\(\s*"(\w+)"/g, "message_unhandled"],
  ["protocol/src/protocol_endpoints/relay", /\bcode: "(\w+)"/g, "usage_missing"],
  ["protocol/src/admin", /"(no_worker\w*)"/g, "no_worker_price"],
];

test("every warning has a row in the page of warnings, and a series in the metric", () => {
  const rows = [...read("docs/warnings.md").matchAll(/^\| `(\w+)` \|/gm)].map(([, code]) => code);
  for (const [folder, pattern, example] of WARNING_SEARCHES) {
    const codes = codesIn(folder, pattern);
    assert.ok(codes.includes(example), `${pattern} no longer finds ${example} in ${folder}`);
    for (const code of codes) assert.ok(rows.includes(code), `add ${code} to docs/warnings.md`);
  }

  const table = read("protocol/src/tasks/record/warnings/codes.rs");
  const counted = new Set([...table.matchAll(/^ +"(\w+)",$/gm)].map(([, code]) => code));
  // The reasons for which a task is queued are not stored, so the metric does not count them.
  const stored = rows.filter((code) => !code.startsWith("no_worker"));
  assert.deepEqual(stored.sort(), [...counted].sort());
});
