// Checks which parts a call with `stream` copies from its child's stream.

import assert from "node:assert/strict";
import { test } from "node:test";
import { digest, TextDigest } from "../typescript/dist/worker/replay/digests.js";
import { ChildStream } from "../typescript/dist/worker/replay/child-stream.js";

const joined = (seq, truncated = false) => ({ event: "stream.joined", seq, truncated });
const text = (seq, content) => ({ event: "stream.chunk", seq, content });
const part = (seq, fields) => ({ ...text(seq, ""), part: fields });
const restart = (keep_seq) => ({ event: "stream.restart", keep_seq });
const textOf = (parts) => parts.map(({ text }) => text).join("");

function read(events, storedSeq = 0) {
  const stream = new ChildStream("c", 0, storedSeq);
  for (const event of events) stream.add(event);
  return stream;
}

test("a restart needs a new attempt only for parts that were taken, and that attempt never takes them", () => {
  const events = [joined(0), text(1, "A"), part(2, { type: "step" }), text(3, "lost")];
  const live = read(events);
  assert.equal(textOf(live.take()), "Alost");
  live.add(restart(2));
  const replay = read(events, live.restartSeq);
  assert.equal(replay.isCurrent, false);
  replay.add(restart(2));
  replay.add(text(4, "B"));
  assert.deepEqual([replay.isCurrent, replay.restartSeq, replay.stepSeq], [true, undefined, 2]);
  assert.deepEqual([textOf(replay.take(2)), textOf(replay.take())], ["A", "B"]);
});

test("a grandchild's parts keep their place in the tree, and the child's own bookkeeping stays out", () => {
  const own = ["step", "wait", "answer", "message", "raw"].map((type) => ({ type }));
  const parts = [...own, { type: "task", id: "g" }, { type: "tool_result", call: "g:1", parent: "g" }];
  assert.deepEqual(read(parts.map((fields, place) => part(place + 1, fields))).take(), [
    { type: "task", id: "c:g", parent: "c" },
    { type: "tool_result", call: "c:g:1", parent: "c:g" },
  ]);
});

test("an incomplete stream is an error", () => {
  assert.throws(() => read([joined(3, true)]), /has expired/);
  assert.throws(() => read([text(1, "A"), text(3, "C")]), /lacks chunk 2/);
  assert.throws(() => read([{ event: "stream.error", error: { type: "chunks_lost" } }]), /has lost chunks/);
});

test("a text has the same digest in pieces, even if they split a signed URL or a character", () => {
  const url = "https://host/api/v1/files/01900000-0000-7000-8000-000000000000/content?expires=1&signature=ah";
  const growing = new TextDigest();
  const whole = `"潮" 🌊\n${url} then (${url})`;
  for (let length = 1; length <= whole.length; length += 1) {
    growing.add(whole[length - 1]);
    assert.deepEqual(growing.current(), [length, digest(whole.slice(0, length))]);
  }
});
