// Builds a scenario from a seed. Each seed draws a few features and uses only those, so that they meet often.

import { random } from "../../chaos/scenario.mjs";
import { addDifferences } from "./generate-changes.mjs";
import { addErrorHandling } from "./generate-errors.mjs";
import { addLongRunning } from "./generate-long-running.mjs";
import { addDealings, marketSetup } from "./generate-market.mjs";
import { DEFERS, differsByRelease, flatten, isChat, LANGUAGES, ROOT, WAITS } from "./scenario.mjs";

const DEPTH_MAX = 2;
const OPERATIONS_MAX = 9;
const NESTED = ["group", "catch", "cleanup", "all", "race", "call", "start", "map", "file", "remind"];
const RETRY_POINTS = ["step", "group", "call", "receive", "callback", "ask", "approve"];
const STOPS_MEAN = 3;
/** Caught errors, undos, slow steps and replays that differ disturb the work by themselves. */
const STOPS_MEAN_WITH_PATTERNS = 2;
const IN_CHATS = ["post", "title", "messages"];
/** None is a multiple of a skip, so no timer ends close to an action. The last is beyond the default deadline. */
const DAYS = [1, 2, 5, 9];

export function diceOf(seed) {
  const dice = random(seed);
  return {
    ...dice,
    some: (least, most, make) => Array.from({ length: dice.between(least, most) }, () => make()),
    maybe: (chance, value, otherwise) => (dice.next() < chance ? value : otherwise),
  };
}

function generateSetup({ pick, maybe }) {
  const entry = pick([undefined, undefined, undefined, "schedule", "rest", "ai-sdk", pick(["ag-ui", "a2a"])]);
  return {
    entry,
    sender: isChat({ entry }) ? pick(["token", "forwarded"]) : undefined,
    ifSpent: maybe(0.25, pick(["fail", "wait", "ask"])),
    rule: maybe(0.25, pick(["single", "fair", "day", "month"])),
    slots: maybe(0.3, 8),
  };
}

function generateHandler({ pick, maybe, some, between }, setup, isShort) {
  const features = [
    "step",
    pick([...WAITS, "receive", isChat(setup) ? "approve" : "sleep"]),
    ...some(1, 3, () => pick([...NESTED, "call", "catch", "race", "bad"])),
    ...(isChat(setup) ? [pick(IN_CHATS)] : []),
  ];
  let count = 0;
  const nested = (depth) => ({ body: some(1, 2, () => any(depth + 1)) });
  const fields = {
    step: () => ({
      fault: maybe(0.55, pick(["fatal", "fatal", "fatal", "fatal", "error", "crash", "later"])),
      tokens: maybe(setup.ifSpent || setup.rule ? 0.8 : 0.2, between(1, 2)),
      acquires: maybe(0.1, true),
      retries: maybe(0.15, 1),
    }),
    ...Object.fromEntries(["call", "start", "item", "file", "post", "remind"].map((kind) => [kind, nested])),
    group: (depth) => ({ repeatable: maybe(0.3, true), ...nested(depth) }),
    catch: (depth) => ({ body: [make(pick(["step", "call"]), depth + 1)] }),
    cleanup: (depth) => fields.catch(depth),
    all: (depth) => ({ body: some(2, 2, () => make(pick(["step", "call", "receive", "ask", "group"]), depth + 1)) }),
    race: (depth) => ({ body: some(2, 3, () => make(pick(["sleep", "sleep", "receive", "ask", "call"]), depth + 1)) }),
    map: (depth) => ({ limit: maybe(0.5, 2), body: some(1, 2, () => make("item", depth + 1)) }),
    receive: () => ({ days: maybe(0.4, pick(DAYS)) }),
    sleep: () => ({ days: pick(DAYS) }),
    bad: () => ({
      place: pick(["result", "input", "option", "start", "default", "part"]),
      value: pick(["circular", "foreign", "surrogate", "infinite", "deep"]),
    }),
  };
  const make = (kind, depth) => ({ id: `${kind}${(count += 1)}`, kind, ...fields[kind]?.(depth) });
  function any(depth) {
    const hasRoom = depth < DEPTH_MAX && count < OPERATIONS_MAX;
    return make(pick(hasRoom ? features : ["step", "step", features[1]]), depth);
  }
  if (isShort) return [any(0), make("step", 0)];
  return [...some(1, 3, () => any(0)), make("step", 0), ...some(0, 1, () => any(0))];
}

/** The disturbances at an operation where the work stops. Each gives a list of actions. */
function disturbancesAt({ pick, maybe, some, between }, setup, operations, stop) {
  const inputs = operations.filter(({ kind }) => kind !== "sleep" && WAITS.includes(kind));
  const nearby = inputs.filter(({ around }) => around.at(-1) === stop.around.at(-1));
  const anyTask = () => pick([ROOT, ROOT, stop.handler, pick(operations).handler]);
  const rush = () => maybe(0.1, true);
  const one = (kind, fields) => [{ kind, ...fields }];
  const progress = () =>
    all[
      pick(stop.fault === "fatal" ? ["advance", "advance", "retry", "send"] : ["advance", "advance", "send", "skip"])
    ]();
  /** Some disturbances last for a while, and matter only if something happens before they end. */
  const span = (first, last) => [first, ...some(1, 3, progress), last].flat();
  const deploy = (version) => one("deploy", { version, language: maybe(0.2, pick(LANGUAGES)) });
  /** The action comes while the work is at rest, while it runs, or while an ended task's cleanups and retry wait for a worker. */
  const atAnyMoment = (kind, fields) => {
    const atRest = () => one(kind, fields);
    const inMotion = () => [
      ...pick([progress, all.cancel])(),
      ...one(kind, { ...fields, rush: true, linesFirst: maybe(0.7, between(1, 12)) }),
    ];
    const withoutWorker = () => [one("away"), pick([progress, all.cancel])(), atRest(), one("back")].flat();
    // The check of the seller's earnings needs the last state of every task, which a rushed deletion could hide.
    return pick(setup.seller ? [atRest, withoutWorker] : [atRest, inMotion, inMotion, withoutWorker])();
  };
  /** What people do about a task that the new release may have held. */
  const reaction = () =>
    pick([progress, progress, () => all.retry(stop.handler), all.cancel, isChat(setup) ? all.say : all.skip])();
  const all = {
    ...Object.fromEntries(["advance", "regenerate", "click", "stop"].map((kind) => [kind, () => one(kind)])),
    skip: () => some(1, 2, () => one("skip")).flat(),
    send: () =>
      inputs.length ? one("send", { op: pick([...inputs, ...nearby]).id, byTags: maybe(0.4, true), rush: rush() }) : [],
    retry(task = anyTask()) {
      const points = operations
        .slice(0, operations.indexOf(stop) + 1)
        .filter((op) => op.handler === task && RETRY_POINTS.includes(op.kind));
      const from = maybe(0.55, maybe(0.85, pick(points)?.id) ?? "start");
      return one("retry", {
        task,
        from,
        byName: from && maybe(0.3, true),
        byOperator: maybe(0.15, true),
        original: maybe(0.1, true),
      });
    },
    cancel: (task = anyTask()) => [
      ...one("cancel", { task, descendants: maybe(0.4, true), rush: rush() }),
      ...(maybe(0.6, all.retry(task)) ?? []),
    ],
    kill: () => one("kill", { afterLines: between(1, 12) }),
    drain: () => one("drain", { afterLines: between(1, 12) }),
    late: () => span(one("away"), one("back")),
    lateSeller: () => span(one("away", { seller: true }), one("back", { seller: true })),
    deploy: () => span(deploy(2), deploy(pick([1, 1, 2]))),
    rule(
      rules = pick([
        ["pause", "single", "fair"],
        ["day", "month"],
      ]),
    ) {
      return span(one("rule", { rule: pick(rules) }), one("rule", { rule: pick(rules) }));
    },
    change: () => [
      ...one("change", { beside: maybe(0.25, true) }),
      ...(stop.around.at(-1)?.kind === "all" ? all.send() : one("advance")),
      ...some(0, 2, reaction).flat(),
      ...(maybe(0.7, one("rollback", { beside: maybe(0.25, true) })) ?? []),
    ],
    reassign: () =>
      atAnyMoment("reassign", { task: anyTask(), from: maybe(0.5, "start"), toFirstAgent: maybe(0.25, true) }),
    delete: () => atAnyMoment("delete", { task: anyTask(), newest: maybe(0.3, true) }),
    erase: () => atAnyMoment("erase"),
    deleteChat: () => atAnyMoment("deleteChat"),
    say: () => one("say", { ifBusy: maybe(0.3, "interrupt"), times: maybe(0.4, 12), rush: rush() }),
    steer: () => one("steer"),
  };
  return all;
}

/** An action mostly does nothing unless the work waits or has failed, so the actions follow the places where it does. */
function generateActions(dice, setup, handler, stopsMean) {
  const { pick, maybe, some, between } = dice;
  const operations = flatten(handler);
  const deletion = () => pick(["delete", "delete", "erase", ...(isChat(setup) ? ["deleteChat", "deleteChat"] : [])]);
  // Only the first agent has the money and the signing key that dealings with a seller need.
  const reassignment = setup.seller ? "cancel" : "reassign";
  const changed = operations.filter(differsByRelease);
  const features = [
    ...some(1, 2, () =>
      pick(["cancel", "kill", "deploy", "deploy", "rule", "late", "skip", deletion(), deletion(), reassignment]),
    ),
    ...(changed.length > 0 ? ["change"] : []),
    ...(setup.rule ? ["rule"] : []),
    ...(operations.some(({ kind }) => DEFERS.includes(kind)) ? ["cancel", "drain"] : []),
    ...(operations.some(({ undo }) => undo) ? ["cancel", "cancel", pick([deletion(), reassignment])] : []),
    // Only a replay in another process has to rebuild an error's class.
    ...(operations.some(({ only }) => only) ? ["late", "late", "deploy"] : []),
    ...(setup.seller ? ["cancel", pick(["kill", "lateSeller"])] : []),
    ...(isChat(setup) ? some(1, 2, () => pick(["say", "steer", "steer", "regenerate", "stop"])) : []),
  ];
  // Without the seller, the work stops at its first negotiation, vote or paid call.
  const unanswered =
    setup.seller &&
    maybe(
      0.4,
      operations.find(({ kind, pay }) => kind === "vote" || pay),
    );
  const isStop = (op) =>
    WAITS.includes(op.kind) || ["fatal", "later"].includes(op.fault) || op.abstains || op === unanswered;
  const stops = operations.filter((op) => isStop(op) && op.change !== "add");
  // The new release comes at one of the first two stops after a change, so that the old release has recorded that place.
  const stopsFrom = (op) => stops.filter((stop) => operations.indexOf(stop) >= operations.indexOf(op));
  const changeStops = changed.map((op) => maybe(0.3, stopsFrom(op)[1]) ?? stopsFrom(op)[0] ?? stops.at(-1));
  const disturb = (stop) => {
    const fitting = [
      ...(stop.fault === "fatal" ? ["retry", "retry", "retry", "send"] : ["send", "skip"]),
      ...(stop.days || stop.around.at(-1)?.kind === "race" ? ["late", "late"] : []),
      ...(stop.kind === "approve" && isChat(setup) ? ["click", "click"] : []),
    ];
    const disturbances = disturbancesAt(dice, setup, operations, stop);
    const disturbance = () => disturbances[pick([...features, ...fitting])]();
    const chosen = changeStops.includes(stop)
      ? [disturbances.change(), ...some(0, 1, disturbance)]
      : some(1, 2, disturbance);
    return [
      { kind: "reach", op: stop.id },
      ...chosen.flat(),
      ...(stop === unanswered ? [{ kind: "back", seller: true }] : []),
    ];
  };
  const chosen = (stops.length > 0 ? stops : operations.slice(0, 1)).filter(
    (stop) => stop === unanswered || changeStops.includes(stop) || maybe(stopsMean / stops.length, true),
  );
  const first = [
    ...(unanswered ? [{ kind: "away", seller: true, early: true }] : []),
    ...(setup.seller && maybe(0.4, true) ? [{ kind: "kill", afterLines: between(2, 20), early: true }] : []),
  ];
  return [...first, ...chosen.flatMap(disturb)].map((action, place) => ({ id: `action${place}`, ...action }));
}

/** Whether a seed's scenario deals with another owner. */
export const hasSeller = (seed) => seed % 4 === 1;
/** Whether a seed's scenario has cleanups and drains. Half of these have sticky workers too. */
export const isLongRunning = (seed) => seed % 7 >= 5;
/** Whether a seed's scenario branches on errors, undoes steps or varies its children's inputs. */
export const handlesErrors = (seed) => seed % 5 < 2;
/** Whether a seed's scenario deploys a release whose code differs. */
export const changesCode = (seed) => seed % 13 < 4;
/** Whether a seed's scenario has values that differ in each run of its handler. */
export const varies = (seed) => seed % 13 >= 11;
const isStrict = (seed) => seed % 11 === 4;

/** @returns {import("./scenario.mjs").Scenario} */
export function generate(seed, language = LANGUAGES[seed % LANGUAGES.length]) {
  const dice = diceOf(seed);
  const setup = { ...generateSetup(dice), ...(hasSeller(seed) && marketSetup(dice)) };
  if (isStrict(seed)) setup.strict = true;
  // A handler that gains patterns begins shorter, so that its scenario costs about as much as any other.
  const hasPatterns = handlesErrors(seed) || changesCode(seed) || varies(seed);
  let handler = generateHandler(dice, setup, hasPatterns);
  if (setup.seller) handler = addDealings(dice, setup, handler);
  if (isLongRunning(seed)) {
    setup.sticky = dice.maybe(0.5, true);
    handler = addLongRunning(dice, handler);
  }
  if (handlesErrors(seed)) {
    handler = addErrorHandling(dice, handler);
    // Only another worker can begin a cleanup that the slow step's own worker would hold back.
    if (flatten(handler).some(({ fault }) => fault === "slow")) setup.replicas = dice.maybe(0.6, true);
  }
  if (changesCode(seed)) handler = addDifferences(dice, setup, handler, "changes");
  if (varies(seed)) handler = addDifferences(dice, setup, handler, "variations");
  const actions = generateActions(dice, setup, handler, hasPatterns ? STOPS_MEAN_WITH_PATTERNS : STOPS_MEAN);
  // JSON drops the fields that are undefined.
  return JSON.parse(JSON.stringify({ seed, language, setup, handler, actions }));
}
