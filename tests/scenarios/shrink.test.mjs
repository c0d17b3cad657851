// The generator and the shrinker, without a node.

import assert from "node:assert/strict";
import { test } from "node:test";
import { ACTIONS } from "./lib/actions.mjs";
import { changesCode, generate, handlesErrors, varies } from "./lib/generate.mjs";
import { FEATURES, withoutFeatures, withoutRust } from "./lib/release.mjs";
import { flatten, handlersOf } from "./lib/scenario.mjs";
import { isWellFormed, shrink } from "./lib/shrink.mjs";

const scenarios = Array.from({ length: 300 }, (_, seed) => generate(seed));
/** The scenarios of the seeds below 1,000 that have a trait. */
const scenariosWith = (trait) => [...Array(1_000).keys()].filter(trait).map((seed) => generate(seed));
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

test("a few hundred seeds use every way to handle an error, and a few have strict workers", () => {
  const wanted = [
    ...["class", "nested", "local", "response", "cause", "validation", "opaque"].map((shape) => `only=${shape}`),
    ...["id", "text", "stable", "date"].map((reference) => `reference=${reference}`),
    ...["rethrow", "finally", "cleanup", "approach"].map((kind) => `kind=${kind}`),
    ...["undo=true", "cleanupFault=error", "cleanupFault=fatal", "fault=slow", "next=retry", "next=kill"],
    ...["fault=timeout", "reversesNothing=true"],
  ];
  const operations = scenariosWith(handlesErrors).flatMap(({ handler }) => flatten(handler));
  const used = new Set(operations.flatMap((op) => Object.entries(op).map((field) => field.join("="))));
  assert.deepEqual(
    wanted.filter((field) => !used.has(field)),
    [],
  );
  assert.equal(scenarios.filter(({ setup }) => setup.strict).length, 27);
});

test("a few hundred seeds deploy every change, alone and beside the other release, and vary every value", () => {
  const deploying = scenariosWith(changesCode).filter(({ actions }) => kindsOf(actions).includes("change"));
  const differences = (chosen) =>
    chosen.flatMap(({ handler }) => flatten(handler)).map((op) => `${op.change ?? op.reference} ${op.kind}`);
  const referring = ["call", "start", "map", "defer", "step", "write"];
  const changes = [
    ...["rename", "add", "remove", "swap"].map((change) => `${change} step`),
    ...["reword", "remove", "timeout", "default"].map((change) => `${change} ask`),
    ...referring.map((kind) => `release ${kind}`),
    "rename group",
    "reword approve",
  ];
  const [changed, varied] = [differences(deploying), differences(scenariosWith(varies))];
  for (const change of changes) assert.ok(changed.includes(change), change);
  for (const kind of referring) assert.ok(varied.includes(`time ${kind}`), kind);

  const deploys = deploying.flatMap(({ actions }) => actions).map(({ kind, beside }) => `${kind} ${Boolean(beside)}`);
  for (const deploy of ["change true", "change false", "rollback true", "rollback false"])
    assert.ok(deploys.includes(deploy), deploy);
});

test("a scenario for an earlier release has nothing that the release lacks", () => {
  const lacking = /"(strict|undo|stable|rust|repeatable|reversesNothing)"/;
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

test("shrinking keeps a change and its deploy, and drops their options", async () => {
  const fails = ({ handler, actions }) =>
    flatten(handler).some(({ change }) => change === "swap") && kindsOf(actions).includes("change");
  const failing = scenarios.filter(fails);
  assert.ok(failing.length > 3);
  for (const scenario of failing.slice(0, 3)) {
    const { handler, actions } = await shrinkWhile(scenario, fails);
    assert.equal(flatten(handler).length, 2);
    assert.deepEqual(actions.map(Object.keys), [["id", "kind"]]);
  }
});

test("edits that keep the failure alone are not combined if they lose it together", async () => {
  const large = scenarios.find(({ actions }) => actions.length > 8);
  assert.equal((await shrinkWhile(large, ({ actions }) => actions.length >= 3)).actions.length, 3);
});

test("a failure that does not come again leaves its scenario as it was", async () => {
  assert.equal(await shrinkWhile(scenarios[1], () => false), scenarios[1]);
});
