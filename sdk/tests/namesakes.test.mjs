// Checks how steps of the same name are matched to their records by their arguments.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { digestOfArguments } from "../typescript/dist/worker/replay/digests.js";
import { ReplayDiverged } from "../typescript/dist/worker/errors.js";
import { random } from "../../tests/chaos/scenario.mjs";
import { begin, complete, operationOf, Server } from "./server.mjs";

const mail = (argument) => operationOf("step:mail", digestOfArguments([argument]));

function shuffled(items, below) {
  const rest = [...items];
  return items.map(() => rest.splice(below(rest.length), 1)[0]);
}

/**
 * Starts a step for each argument, and returns the results that earlier attempts recorded for them. A new step
 * completes with its argument as its result if `ends` returns true for it.
 */
function attempt(server, args, { isStartDeterministic = true, ends = () => true } = {}) {
  const replay = server.claim();
  const scopes = args.map((argument) => replay.enter(replay.root, mail(argument), isStartDeterministic));
  // As in the library, a step without a certain match waits until the other steps of its name have begun.
  for (const hasWaited of [false, true]) for (const scope of scopes) replay.matchRecord(scope, hasWaited);
  assert.equal(new Set(scopes.map(({ key }) => key)).size, args.length);
  const recorded = scopes.map(({ key }) => replay.records.get(key)?.result);
  scopes.forEach((scope, place) => {
    if (recorded[place] === undefined && ends(args[place])) complete(replay, scope, args[place]);
  });
  server.drain(replay.outbox);
  return recorded;
}

for (const isStartDeterministic of [true, false]) {
  const how = isStartDeterministic ? "together" : "after other work";

  test(`steps that begin ${how} get their own records in another order`, () => {
    const server = new Server();
    attempt(server, ["a", "b", "c"], { isStartDeterministic, ends: (to) => to !== "b" });
    assert.deepEqual(attempt(server, ["b", "c", "a"], { isStartDeterministic }), [undefined, "c", "a"]);
    assert.deepEqual(attempt(server, ["c", "a", "b"], { isStartDeterministic }), ["c", "a", "b"]);
  });

  test(`steps with distinct arguments that begin ${how} never get another's record, in any order`, () => {
    for (let seed = 1; seed <= 100; seed++) {
      const { below } = random(seed);
      const server = new Server();
      const all = Array.from({ length: 2 + below(7) }, (_, number) => `to ${number}`);
      for (let round = 0; round < 4; round++) {
        const args = shuffled(all, below);
        const stored = [...server.records.values()].map(({ result }) => result);
        const expected = args.map((to) => (stored.includes(to) ? to : undefined));
        assert.deepEqual(
          attempt(server, args, { isStartDeterministic, ends: () => below(3) === 0 }),
          expected,
          `seed ${seed}`,
        );
      }
    }
  });
}

test("a step whose argument holds the time keeps its number", () => {
  const server = new Server();
  attempt(server, ["a at 10:00", "b at 10:00"]);
  assert.deepEqual(attempt(server, ["a at 10:05", "b at 10:05"]), ["a at 10:00", "b at 10:00"]);
});

test("steps with equal arguments have a record each, unless their order can vary", () => {
  const fixed = new Server();
  const varying = new Server();
  attempt(fixed, ["a", "a"]);
  assert.deepEqual(attempt(fixed, ["a", "a", "a"]), ["a", "a", undefined]);
  attempt(varying, ["a", "a"], { isStartDeterministic: false });
  assert.throws(() => attempt(varying, ["a", "a"], { isStartDeterministic: false }), ReplayDiverged);
});

test("a replay stops when a step comes whose record another has taken by its argument", () => {
  const server = new Server();
  attempt(server, ["12:00", "12:01"]);
  assert.throws(() => attempt(server, ["12:01", "12:01"]), ReplayDiverged);
});

test("a replay stops when a step comes whose record another has taken by its number", () => {
  const server = new Server();
  attempt(server, ["a"]);
  const replay = server.claim();
  replay.leave(begin(replay, replay.root, mail("b")));
  assert.throws(() => begin(replay, replay.root, mail("a")), ReplayDiverged);
});

/** Completes parallel operations with their indexes as results, and returns the results that a replay assigns. */
function resultsInReplay(first, second) {
  const server = new Server();
  const attempt = server.claim();
  const scopes = first.map((operation) => begin(attempt, attempt.root, operation, false));
  scopes.forEach((scope, place) => complete(attempt, scope, place));
  server.drain(attempt.outbox);
  const replay = server.claim();
  return second.map((operation) => replay.records.get(begin(replay, replay.root, operation, false).key)?.result);
}

test("equal charges take one record each, in whatever order they begin", () => {
  const [small, large] = ["1", "2"].map((digest) => ({
    ...operationOf("step:charge", digest),
    isInterchangeable: true,
  }));
  assert.deepEqual(resultsInReplay([small, small, large], [large, small, small, small]), [2, 0, 1, undefined]);
});

test("calls that differ only in their capability get their own records, and records without a variant stay numbered", () => {
  const [write, draw, older] = ["write", "draw", undefined].map((variant) => ({
    kind: "call",
    name: "call:a",
    variant,
  }));
  assert.deepEqual(resultsInReplay([write, draw], [draw, write]), [1, 0]);
  assert.deepEqual(resultsInReplay([write], [draw, write]), [undefined, 0]);
  assert.deepEqual(resultsInReplay([older, older], [write, draw]), [0, 1]);
});

/** Returns the numbers in the charges' keys. */
function chargeEach(server, amounts, how, parks) {
  const replay = server.claim();
  let numbers = "";
  for (const amount of amounts) {
    const operation = { ...operationOf("step:charge", amount), isEffect: true };
    const scope = begin(replay, replay.root, operation, how === "sequential");
    numbers += scope.key.at(-1);
    complete(replay, scope, null);
    if (how !== "overlapping") replay.leave(scope);
  }
  server.drain(replay.outbox);
  if (parks) {
    replay.setWait(begin(replay, replay.root, operationOf("sleep")), { until: 1, isBackoff: true });
    replay.checkWaits();
  } else for (const matcher of replay.root.matcher.values()) matcher.checkEffects();
  return numbers;
}

for (const [how, recorded, replayed, expected] of JSON.parse(readFileSync(new URL("effects.json", import.meta.url))))
  test(`effects, ${how}: ${recorded} replayed as ${replayed} gives ${expected}`, () => {
    for (const parks of [false, true]) {
      const server = new Server();
      chargeEach(server, recorded, how, parks);
      const replay = () => chargeEach(server, replayed, how, parks);
      if (expected === "replay_diverged") assert.throws(replay, /repeat/);
      else assert.equal(replay(), expected);
    }
  });
