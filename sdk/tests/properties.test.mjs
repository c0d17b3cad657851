// Makes up handlers, cuts their attempts at random points, and replays them until they end.

import assert from "node:assert/strict";
import { test } from "node:test";
import { isFinished } from "../typescript/dist/worker/replay/records.js";
import { random } from "../../tests/chaos/scenario.mjs";
import { begin, complete, operationOf, Server } from "./server.mjs";

const SEEDS = 50;
const CUTS_MAX = 8;
const TURNS_MAX = 100_000;

/** A body's items are texts, and lists of steps that begin together. No two texts or results are alike. */
function makeHandler(below) {
  let count = 0;
  const several = (length, make) => Array.from({ length }, make);
  const step = (depth) => ({ name: `step:${"ab"[below(2)]}`, result: (count += 1), body: body(depth) });
  const item = (depth) =>
    depth === 3 || below(2) ? `[${(count += 1)}]` : several(1 + below(3), () => step(depth + 1));
  const body = (depth) => several(below(4) + (depth === 0 ? 2 : 0), () => item(depth));
  return body(0);
}

/** Each `yield` is a point at which another branch may go on, or the attempt may be cut. */
function* runBody(attempt, scope, body) {
  const { replay, below, isInterleaved } = attempt;
  for (const item of body) {
    yield;
    if (typeof item === "string") {
      replay.write(scope, { type: "text", text: item });
      replay.written.noteWrite(scope, { type: "text", text: item });
      continue;
    }
    const open = item.map((step) => runStep(attempt, begin(replay, scope, operationOf(step.name)), step));
    while (open.length > 0) {
      yield;
      const place = isInterleaved ? below(open.length) : open.length - 1;
      if (open[place].next().done) open.splice(place, 1);
    }
  }
  assert.deepEqual(replay.leaveUnreached(scope), []);
  replay.checkEnd(scope);
  assert.ok(!replay.written.isOutdated);
}

function* runStep(attempt, scope, { result, body }) {
  const { replay, server } = attempt;
  const record = replay.records.get(scope.key);
  if (isFinished(record)) {
    assert.equal(record.result, result, `${scope.key} has another's result`);
    assert.ok(!replay.restoreOutput(scope, record), `the stream lacks the output of ${scope.key}`);
  } else {
    assert.ok(![...server.records.values()].some((stored) => stored.result === result), `${scope.key} runs twice`);
    yield* runBody(attempt, scope, body);
    do yield;
    while (!replay.mayCommit(scope));
    const number = complete(replay, scope, result);
    while (replay.outbox.storedCommits < number) yield;
  }
  while (!replay.mayLeave(scope)) yield;
  replay.leave(scope);
}

/** Returns whether the handler has ended. */
function runAttempt(attempt, body, mayBeCut) {
  const { replay, server, below } = attempt;
  const handler = runBody(attempt, replay.root, body);
  for (let turn = 0; turn < TURNS_MAX; turn++) {
    if (mayBeCut && below(40) === 0) return false;
    if (below(2)) {
      server.receive(replay.outbox);
    } else if (handler.next().done) {
      server.drain(replay.outbox);
      return true;
    }
  }
  assert.fail("the handler is stuck");
}

function finalText(body, below, cuts, isInterleaved) {
  const server = new Server();
  while (!runAttempt({ replay: server.claim(), server, below, isInterleaved }, body, cuts > 0)) cuts -= 1;
  return server.text;
}

/** Checks that the text has the body's writes in their order from `start` on, and returns where they end. */
function checkOrder(text, body, start = 0) {
  return body.reduce((from, item) => {
    if (typeof item !== "string") return Math.max(...item.map((step) => checkOrder(text, step.body, from)));
    assert.ok(text.includes(item, from), `${item} is not at its place in ${text}`);
    return text.indexOf(item, from) + item.length;
  }, start);
}

function checkHandler(below) {
  const body = makeHandler(below);
  const undisturbed = finalText(body, below, 0, false);
  checkOrder(undisturbed, body);
  assert.equal(finalText(body, below, CUTS_MAX, false), undisturbed);
  // Parallel steps that take turns may end in any order.
  const interleaved = finalText(body, below, CUTS_MAX, true);
  checkOrder(interleaved, body);
  assert.equal(interleaved.length, undisturbed.length);
}

test("a handler that is cut anywhere writes the same text, and repeats no stored step", () => {
  for (let seed = 1; seed <= SEEDS; seed++) {
    try {
      checkHandler(random(seed).below);
    } catch (cause) {
      throw new Error(`with the seed ${seed}`, { cause });
    }
  }
});
