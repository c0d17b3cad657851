// Runs the cases of replay.json against the TypeScript library.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { Fatal, ReplayDiverged } from "../typescript/dist/worker/errors.js";
import { Outbox } from "../typescript/dist/worker/replay/outbox.js";
import { begin, complete, operationOf, Server } from "./server.mjs";

const CASES = JSON.parse(readFileSync(new URL("replay.json", import.meta.url), "utf8"));
const FAILURE = new Error("the step failed");

const labelOf = ({ content, part, restart }) => content ?? `<${restart ? "restart" : (part?.type ?? "records")}>`;
const keysOf = (records) => records.map(({ key }) => key);

function checkStored(server, expected) {
  const stored = [...server.records.values()].filter(({ key }) => key);
  assert.deepEqual(keysOf(stored).sort(), Object.keys(expected).sort());
  for (const record of stored) {
    for (const [name, value] of Object.entries(expected[record.key]))
      assert.deepEqual(record[name] ?? null, value, `${name} of ${JSON.stringify(record)}`);
  }
}

function run(actions) {
  let server = new Server();
  let replay;
  let scopes;
  const act = ([name, ...values]) => handlers[name](...values);
  const drain = () => server.drain(replay.outbox);
  function claim() {
    replay = server.claim();
    scopes = { "": replay.root };
  }
  const failsWith = (Class) => (message, action) => {
    const isExpected = (error) => error.constructor === Class && error.message.includes(message);
    assert.throws(() => act(action), isExpected);
  };
  const handlers = {
    restore(checkpoint) {
      server.checkpoint = checkpoint;
      claim();
    },
    restart() {
      drain();
      claim();
    },
    retry() {
      drain();
      server = server.retried();
      claim();
    },
    enter(key, options = {}) {
      const [, parent, name] = key.match(/^(.*)\/(.*)#/);
      const operation = { ...operationOf(options.name ?? name), formerName: options.formerly };
      scopes[key] = begin(replay, scopes[parent], operation, options.anchored);
      assert.equal(scopes[key].key, key);
    },
    write(key, text) {
      replay.write(scopes[key], { type: "text", text });
      replay.written.noteWrite(scopes[key], { type: "text", text });
    },
    log: (key, text) => replay.logs.add(scopes[key], "info", text, 1),
    commit: (key, value) => complete(replay, scopes[key], value),
    replay_output(key) {
      if (replay.restoreOutput(scopes[key], replay.records.get(key))) replay.commit(scopes[key], [key]);
    },
    save() {
      if (replay.records.hasPending || !replay.logs.isEmpty) replay.save();
    },
    cannot_commit: (key) => assert.ok(!replay.mayCommit(scopes[key])),
    fail: (key) => replay.recordFailure(scopes[key], FAILURE, { error: {} }),
    next_try: (key) => replay.restart(scopes[key], FAILURE),
    wait: (key) => replay.setWait(scopes[key], { until: 1 }),
    leave: (key) => replay.leave(scopes[key]),
    prepare_retry: (keys) => assert.deepEqual(keysOf(replay.failures.prepareRetry(FAILURE, replay.root).failed), keys),
    leave_behind(key, expected) {
      const names = replay.leaveUnreached(scopes[key]).map(({ name }) => name);
      assert.deepEqual(names, expected);
    },
    settle_mark: (key) => replay.written.settleMark(scopes[key]),
    outdated: (expected) => assert.equal(replay.written.isOutdated, expected),
    recorded: (key, value) => assert.deepEqual(replay.records.get(key)?.result ?? null, value),
    may_leave: (key, expected) => assert.equal(replay.mayLeave(scopes[key]), expected),
    marks: (expected) => assert.deepEqual(Object.fromEntries(replay.records.marks), expected),
    sent: (expected) => assert.deepEqual(drain().map(labelOf), expected),
    sent_records(expected) {
      const sent = drain().flatMap(({ records }) => (records ? [keysOf(records)] : []));
      assert.deepEqual(sent, expected);
    },
    stored(expected) {
      drain();
      checkStored(server, expected);
    },
    logged(expected) {
      drain();
      assert.deepEqual([...server.lines.values()], expected);
    },
    add: (part) => replay.outbox.add(part),
    take(expected) {
      const [action, chunk] = replay.outbox.take();
      if (chunk.records) chunk.records = keysOf(chunk.records);
      assert.deepEqual([action, chunk], ["stream_chunk", expected]);
    },
    acknowledge(storedCommits) {
      replay.outbox.acknowledge();
      assert.equal(replay.outbox.storedCommits, storedCommits);
    },
    fatal: failsWith(Fatal),
    diverged: failsWith(ReplayDiverged),
  };
  claim();
  actions.forEach(act);
}

for (const [title, actions] of Object.entries(CASES)) test(title, () => run(actions));

test("a long text fills the outbox, and leaves it in chunks that the server takes", () => {
  const outbox = new Outbox();
  const text = "€".repeat(1_100_000);
  outbox.add({ type: "text", text });
  assert.ok(outbox.isFull);
  const chunks = new Server().drain(outbox).map(labelOf);
  assert.ok(chunks.every((chunk) => Buffer.byteLength(chunk) <= 64 * 1024));
  assert.ok(chunks.join("") === text);
  assert.ok(!outbox.isFull);
});
