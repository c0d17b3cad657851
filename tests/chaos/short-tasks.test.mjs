// Each thing the check of short tasks finds is made here from a right history.

import assert from "node:assert/strict";
import { test } from "node:test";
import { check, report } from "./checker.mjs";

const heard = (...events) => ({
  t: 1,
  e: "short",
  m: "t1",
  c: "a socket on n1",
  text: "made on n2, complete on n3",
  expected: "stream.done",
  heard: events,
});
const kinds = (events) => check(events).problems.map((problem) => problem.kind);

test("each reader hears the end of a task once, and the right one", () => {
  const right = [heard("stream.done"), { ...heard("stream.done"), c: "an event stream on n2" }];
  assert.deepEqual(kinds(right), []);
  assert.match(report(check(right), "right"), /short tasks +1/);
  assert.deepEqual(kinds([...right, heard()]), ["an end that a reader never heard"]);
  assert.deepEqual(kinds([...right, heard("stream.done", "stream.done")]), ["an end that a reader heard again"]);
  assert.deepEqual(kinds([...right, heard("stream.error")]), ["an end that was another"]);
});
