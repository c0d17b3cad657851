// Runs the cases of replay.json against the TypeScript library.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Fatal } from "../typescript/dist/worker/errors.js";
import { Replay } from "../typescript/dist/worker/replay.js";

const CASES = JSON.parse(readFileSync(new URL("replay.json", import.meta.url), "utf8"));
const FAILURE = new Error("the step failed");

/** Empties the outbox, and returns each chunk's text or kind. */
function drain(outbox) {
  const sent = [];
  while (!outbox.isFlushed) {
    const [action, fields] = outbox.take();
    sent.push(action === "renew" ? "<checkpoint>" : (fields.content ?? `<${fields.part.type}>`));
    outbox.acknowledge();
  }
  return sent;
}

function run(actions) {
  let replay;
  let scopes;
  const act = ([name, ...values]) => handlers[name](...values);
  const handlers = {
    restore(checkpoint) {
      replay = new Replay(checkpoint);
      scopes = { "": replay.root };
    },
    restart: () => act(["restore", JSON.parse(JSON.stringify(replay.checkpoint))]),
    enter(key) {
      const [, parent, name] = key.match(/^(.*)\/(.*)#/);
      scopes[key] = replay.enter(scopes[parent], name);
      assert.equal(scopes[key].key, key);
    },
    write: (key, text) => replay.write(scopes[key], { part: { type: "text", text } }),
    commit: (key, value) => assert.ok(replay.tryCommit(scopes[key], { value })),
    cannot_commit: (key) => assert.equal(replay.tryCommit(scopes[key], { value: 0 }), undefined),
    fail: (key) => replay.noteFailure(scopes[key], { error: {} }, FAILURE),
    wait: (key) => (scopes[key].wait = { until: 1 }),
    leave: (key) => replay.leave(scopes[key], true),
    prepare_retry: () => replay.prepareRetry(FAILURE),
    check_output: (key) => replay.checkOutput(scopes[key]),
    check_waits: () => replay.checkWaits(),
    recorded: (key, value) => assert.deepEqual(replay.entries[key]?.value ?? null, value),
    may_leave: (key, expected) => assert.equal(replay.mayLeave(scopes[key]), expected),
    checkpoint: (expected) => assert.deepEqual(replay.checkpoint, expected),
    sent: (expected) => assert.deepEqual(drain(replay.outbox), expected),
    add: (part) => replay.outbox.add({ part }),
    take: (chunk) => assert.deepEqual(replay.outbox.take(), ["stream_chunk", chunk]),
    acknowledge(storedSteps) {
      replay.outbox.acknowledge();
      assert.equal(replay.outbox.storedSteps, storedSteps);
    },
    fatal(message, action) {
      const isExpected = (error) => error instanceof Fatal && error.message.includes(message);
      assert.throws(() => act(action), isExpected);
    },
  };
  act(["restore", null]);
  actions.forEach(act);
}

for (const [title, actions] of Object.entries(CASES)) test(title, () => run(actions));

test("a long text fills the outbox, and leaves it in chunks that the server takes", () => {
  const { outbox } = new Replay(null);
  const text = "€".repeat(1_100_000);
  outbox.add({ part: { type: "text", text } });
  assert.ok(outbox.isFull);
  const chunks = drain(outbox);
  assert.ok(chunks.every((chunk) => Buffer.byteLength(chunk) <= 64 * 1024));
  assert.ok(chunks.join("") === text);
  assert.ok(!outbox.isFull);
});
