// Adds what makes a replay differ from the first run to a generated handler: changes to its code, and values that vary.

import { CATCHES, flatten, isInStep, QUESTIONS, runsAtSeller, SEQUENCES, successorOf } from "./scenario.mjs";

/** Each pattern gives a list of operations. A wait follows what differs, so that a replay meets the difference. */
function patternsOf({ pick, maybe, between }, make) {
  const step = (fields) => make("step", fields);
  const question = (fields) => make(pick(QUESTIONS), fields);
  const input = (fields) => make(pick(["receive", ...QUESTIONS]), fields);
  const wait = () => pick([input, input, input, () => make("sleep", { days: 1 })])();
  const call = (fields) => make("call", { ...fields, body: [step()] });
  const oneOf = (...patterns) => pick(patterns)();

  const referring = (reference) => ({
    childInput: () =>
      oneOf(
        () => [call({ reference }), wait(), step()],
        () => [make("start", { reference, body: [step()] }), wait()],
        () => [make("map", { reference, body: [make("item", { body: [step()] })] }), wait()],
      ),
    cleanupInput: () => [make("defer", { reference }), wait()],
    stepArgument: () => [step({ reference }), wait()],
    textBeforeQuestion: () => [make("write", { reference }), question(), step()],
    textBeforeWait: () => [make("write", { reference }), make(pick(["receive", "callback"]))],
  });
  const changes = {
    ...referring("release"),
    renamedStep: () => [step({ change: "rename", undo: maybe(0.4, true) }), wait()],
    renamedPart: () =>
      oneOf(
        () => [make("group", { change: "rename", body: [step()] }), wait()],
        () => [make("group", { change: "rename", body: [step(), wait()] })],
        () => [make("all", { body: [step({ change: "rename", byId: true }), step()] }), wait()],
      ),
    changedRace: () => [make("race", { change: "rename", body: [call(), make("sleep", { days: 1 })] }), wait()],
    publication: () => [make("publish", { change: "reword" }), wait()],
    addition: () =>
      oneOf(
        () => [step({ change: "add" }), step(), wait()],
        () => [input({ change: "add" }), step(), wait()],
        () => [wait(), step({ change: "add" }), wait()],
      ),
    removal: () => [pick([step, input])({ change: "remove" }), wait()],
    order: () => [step({ change: "swap" }), pick([step, call, input])(), wait()],
    wording: () => [question({ change: "reword" }), ...(maybe(0.5, true) ? [step(), wait()] : [])],
    // The event wakes the task while the question is still open.
    openQuestion: () => [make("all", { body: [make("ask", { change: pick(["reword", "remove"]) }), make("receive")] })],
    terms: () => [question({ change: pick(["timeout", "default"]) }), step(), wait()],
  };
  const variations = {
    ...referring("time"),
    usage: () => [make("use", { tokens: between(1, 2) }), wait()],
    lostRace: () => [make("receive", { raced: true })],
  };
  return { changes, variations };
}

/** Whether an operation is one that only means something in the handler itself, and not inside a step. */
export function needsHandler({ kind, reference, raced }) {
  return kind === "use" || Boolean(raced) || (kind === "write" && Boolean(reference));
}

function placesFor(handler, operations) {
  const allowsSteps = !operations.some(needsHandler);
  const swaps = flatten(handler).filter(({ change }) => change === "swap");
  const swapped = swaps.map((op) => successorOf(handler, op).id);
  const fits = (op) => {
    if (!SEQUENCES.includes(op.kind) || runsAtSeller(op)) return false;
    if (op.around.some(({ kind }) => CATCHES.includes(kind)) || swapped.includes(op.id)) return false;
    return allowsSteps || (op.kind !== "group" && !isInStep(op));
  };
  const nested = flatten(handler).filter(fits);
  return [handler, ...nested.map(({ body }) => body)];
}

/** Adds one or two of the "changes" or "variations". The result is a list of operations. */
export function addDifferences(dice, setup, plain, family) {
  const handler = structuredClone(plain);
  let count = flatten(handler).length;
  const make = (kind, fields) => ({ id: `${kind}${(count += 1)}`, kind, ...fields });
  const patterns = patternsOf(dice, make)[family];
  // Every replay reports its usage again, so no budget would be enough for the work. Only a market reads publications.
  const isLeftOut = { usage: setup.ifSpent, publication: !setup.seller };
  const names = Object.keys(patterns).filter((name) => !isLeftOut[name]);

  for (let left = dice.pick([1, 1, 2]); left > 0; left -= 1) {
    const operations = patterns[dice.pick(names)]();
    const body = dice.maybe(0.6, handler) ?? dice.pick(placesFor(handler, operations));
    const places = [...body.keys()].filter((place) => body[place - 1]?.change !== "swap");
    body.splice(dice.pick(places), 0, ...operations);
  }
  if (family === "changes" && dice.maybe(0.2, true)) handler.push(make("step", { change: "add" }));
  return handler;
}
