// Adds what people write around failures to a generated handler: branches on errors, rollbacks, undos and varying inputs.

import { flatten, runsAtSeller, sequencesOf } from "./scenario.mjs";

const SHAPES = ["class", "nested", "local", "response", "cause", "validation", "opaque"];
const RETRY_REFERENCES = ["id", "id", "text", "stable"];

/** Each pattern gives a list of operations. Most end with a wait or a failure, so that a replay or a retry follows. */
function patternsOf({ pick, maybe, some }, make) {
  const failing = (fields) => make("step", { fault: pick(["error", "error", "fatal"]), ...fields });
  const fatal = (fields) => make("step", { fault: "fatal", ...fields });
  const wait = () => pick([() => make("receive"), () => make("ask"), () => make("sleep", { days: 1 })])();
  const stop = () => pick([wait, wait, fatal])();
  const fallbackFault = () => maybe(0.4, pick(["error", "error", "crash"]));
  const cleanupFault = () => maybe(0.3, pick(["error", "fatal"]));
  const undoable = (fields) => make("step", { undo: true, cleanupFault: cleanupFault(), ...fields });
  const inside = (kinds, op) => pick([() => op, () => op, () => make(pick(kinds), { body: [op] })])();

  return {
    branch() {
      const error = pick(SHAPES);
      const body = [inside(["group"], make("step", { fault: "error", error }))];
      const only = maybe(0.2, pick(SHAPES)) ?? error;
      return [make("catch", { only, otherwise: maybe(0.4, true), fault: fallbackFault(), body }), stop()];
    },
    rollback() {
      const body = [inside(["group", "call"], failing())];
      const kind = pick(["cleanup", "rethrow", "rethrow", "finally", "finally"]);
      const reversesNothing = kind === "cleanup" ? undefined : maybe(0.5, true);
      return [make(kind, { fault: fallbackFault(), reversesNothing, body }), ...some(0, 1, stop)];
    },
    saga: () => [...some(1, 2, undoable), pick([stop, stop, () => undoable({ fault: "fatal" })])()],
    childSaga() {
      const child = make(pick(["call", "call", "start"]), { body: [inside(["call"], undoable())] });
      const covered = () => make("group", { undo: true, body: [child] });
      return [pick([() => child, () => child, covered])(), stop()];
    },
    timeout: () => [make("step", { fault: "timeout", retries: maybe(0.5, 1) })],
    rejection() {
      const body = [make("approach", { how: pick(["call", "call", "start", "send"]) })];
      return [make("catch", { fault: fallbackFault(), body }), stop()];
    },
    slowStep() {
      const hasUndo = maybe(0.6, true);
      const slow = { fault: "slow", cancelsAll: maybe(0.6, true), next: maybe(0.5, pick(["retry", "retry", "kill"])) };
      const cleanups = hasUndo ? [] : [make("defer", { when: "unsuccessful", cleanupFault: cleanupFault() })];
      return [...cleanups, inside(["call"], hasUndo ? undoable(slow) : make("step", slow))];
    },
    partialOutput() {
      const step = failing({ writes: true });
      const streamed = () => make("call", { stream: true, body: [{ ...step, fault: "fatal" }] });
      return [make("catch", { body: [pick([() => step, streamed])()] }), ...some(0, 1, () => make("write"))];
    },
    varyingInput() {
      const [kind, reference] = [pick(["call", "call", "start", "map"]), maybe(0.4, "date") ?? pick(RETRY_REFERENCES)];
      const body = kind === "map" ? [make("item", { body: [make("step")] })] : [make("step")];
      return [make(kind, { reference, body }), reference === "date" ? make("sleep", { days: 1 }) : fatal()];
    },
  };
}

/** Gives the handler's own steps undos, and its own children references, so that those meet all other features. */
function decorate({ pick, maybe }, operations, names, own) {
  for (const op of operations) {
    const isOwn = own.has(op.id);
    if (isOwn && op.kind === "step" && names.includes("saga")) op.undo = maybe(0.3, true);
    if (isOwn && ["call", "start"].includes(op.kind) && !op.stream && names.includes("varyingInput"))
      op.reference = maybe(0.5, pick(RETRY_REFERENCES));
    decorate({ pick, maybe }, op.body ?? [], names, own);
  }
}

/** @returns {import("./scenario.mjs").Operation[]} */
export function addErrorHandling(dice, plain) {
  const handler = structuredClone(plain);
  const [operations, sequences] = [flatten(handler), sequencesOf(handler)];
  let count = operations.length;
  const make = (kind, fields) => ({ id: `${kind}${(count += 1)}`, kind, ...fields });
  const patterns = patternsOf(dice, make);
  const names = [
    ...new Set(dice.some(2, 2, () => dice.pick([...Object.keys(patterns), "branch", "saga", "rollback"]))),
  ];

  const own = new Set(operations.filter((op) => !runsAtSeller(op)).map(({ id }) => id));
  decorate(dice, handler, names, own);
  for (const name of names) {
    const body = dice.maybe(0.5, handler) ?? dice.pick(sequences);
    body.splice(dice.between(0, body.length - 1), 0, ...patterns[name]());
  }
  return handler;
}
