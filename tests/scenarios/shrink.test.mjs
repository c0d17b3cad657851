// The generator and the shrinker, without a node.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ACTIONS } from "./lib/actions.mjs";
import { generate } from "./lib/generate.mjs";
import { FEATURES, withoutFeatures, withoutRust } from "./lib/release.mjs";
import { flatten, handlersOf } from "./lib/scenario.mjs";
import { isWellFormed, shrink } from "./lib/shrink.mjs";

const scenarios = Array.from({ length: 300 }, (_, seed) => generate(seed));
const kindsOf = (items) => items.map(({ kind }) => kind);
const shrinkWhile = (scenario, fails) =>
  shrink(scenario, async (candidates) => {
    assert.ok(candidates.every(isWellFormed));
    return candidates.map(fails);
  });

test("a seed always gives the same well-formed scenario, in every language", () => {
  for (const scenario of scenarios) {
    assert.deepEqual(generate(scenario.seed, "python"), { ...scenario, language: "python" });
    assert.ok(isWellFormed(scenario) && handlersOf(scenario).main, `seed ${scenario.seed}`);
  }
});

test("a few hundred seeds use every action", () => {
  const used = new Set(scenarios.flatMap(({ actions }) => kindsOf(actions)));
  // The actions `advance` and `reach` consist of this one.
  assert.deepEqual(used.add("proceed"), new Set(Object.keys(ACTIONS)));
});

test("a few hundred seeds use every dealing with a seller", () => {
  const operations = scenarios.flatMap(({ handler }) => flatten(handler));
  for (const name of [
    "message",
    "publish",
    "vote",
    "charge",
    "write",
    "price",
    "deal",
    "upTo",
    "stream",
    "discovers",
  ]) {
    assert.ok(
      operations.some((op) => op.kind === name || op.pay === name || op[name]),
      name,
    );
  }
  assert.equal(new Set(scenarios.filter(({ setup }) => setup.paid).map(({ setup }) => setup.ifSpent)).size, 3);
});

test("a few hundred seeds combine each kind of cleanup with drains and sticky workers", () => {
  const drained = scenarios.filter(
    ({ setup, handler }) => setup.sticky && flatten(handler).some(({ fault }) => fault === "drain"),
  );
  const used = new Set(
    drained.flatMap(({ handler }) => flatten(handler)).map(({ kind, when = "always" }) => `${kind} ${when}`),
  );
  for (const name of ["defer always", "defer unsuccessful", "hold always", "hold unsuccessful"])
    assert.ok(used.has(name), name);
});

test("a few hundred seeds use every way to handle an error, on strict workers and on others", () => {
  const wanted = [
    ...["class", "nested", "local", "response", "cause", "validation", "opaque"].map((shape) => `only=${shape}`),
    ...["id", "text", "stable", "date"].map((reference) => `reference=${reference}`),
    ...["rethrow", "finally", "cleanup", "approach"].map((kind) => `kind=${kind}`),
    ...["undo=true", "cleanupFault=error", "cleanupFault=fatal", "fault=slow", "next=retry", "next=kill"],
  ];
  const fieldsOf = (chosen) => {
    const operations = chosen.flatMap(({ handler }) => flatten(handler));
    return new Set(operations.flatMap((op) => Object.entries(op).map((field) => field.join("="))));
  };
  const more = Array.from({ length: 800 }, (_, seed) => generate(seed));
  for (const strict of [true, undefined]) {
    const half = more.filter(({ setup }) => setup.strict === strict);
    const used = fieldsOf(half);
    assert.equal(half.length, 400);
    assert.deepEqual(
      wanted.filter((field) => !used.has(field)),
      [],
    );
  }
});

test("a scenario for an earlier release has nothing that the release lacks", () => {
  const lacking = /"(strict|undo|stable|rust)"/;
  assert.match(JSON.stringify(scenarios), lacking);
  for (const scenario of scenarios) {
    const reduced = withoutRust(withoutFeatures(scenario, Object.keys(FEATURES)));
    assert.doesNotMatch(JSON.stringify(reduced), lacking);
    assert.ok(isWellFormed(reduced));
  }
});

test("shrinking leaves only what the failure needs", async () => {
  const isFailingChild = ({ fault, around }) => fault === "fatal" && around.at(-1)?.kind === "call";
  const fails = ({ handler, actions }) => flatten(handler).some(isFailingChild) && kindsOf(actions).includes("retry");
  const failing = scenarios.filter((one) => fails(one) && !kindsOf(flatten(one.handler)).includes("map"));
  assert.ok(failing.length > 10);
  for (const scenario of failing) {
    const { setup, handler, actions } = await shrinkWhile(scenario, fails);
    assert.deepEqual([setup, kindsOf(flatten(handler)), kindsOf(actions)], [{}, ["call", "step"], ["retry"]]);
  }
});

test("edits that keep the failure alone are not combined if they lose it together", async () => {
  const large = scenarios.find(({ actions }) => actions.length > 8);
  assert.equal((await shrinkWhile(large, ({ actions }) => actions.length >= 3)).actions.length, 3);
});

test("a failure that does not come again leaves its scenario as it was", async () => {
  assert.equal(await shrinkWhile(scenarios[1], () => false), scenarios[1]);
});
