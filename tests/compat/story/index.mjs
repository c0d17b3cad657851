// One of everything that a store can hold, made as clients make it, and what is asked about it afterwards.
//
// Each part has a `fill`, which a release runs, and a `continue`, which today's node runs on the release's store.

import { fillFirst } from "./accounts-and-tasks.mjs";
import { continueApps, fillApps } from "./apps.mjs";
import { continueCleanups, fillCleanups } from "./cleanups.mjs";
import { continueConversations, fillConversations } from "./conversations.mjs";
import { continueDoors, fillDoors } from "./doors.mjs";
import { continueEndUsers, fillEndUsers } from "./end-users.mjs";
import { continueEvents, fillEvents } from "./events.mjs";
import { continueFiles, fillFiles } from "./files.mjs";
import { fillFrameworks } from "./frameworks.mjs";
import { continueHosted, fillHosted } from "./hosted.mjs";
import { continueMarket, fillMarket } from "./market.mjs";
import { continueOrders, fillOrders } from "./orders.mjs";
import { continuePackedStreams, fillPackedStreams } from "./packed-streams.mjs";
import { continueParked, fillParked } from "./parked.mjs";
import { continueQueues, fillQueues } from "./queues.mjs";
import { continueRefunds, fillRefunds } from "./refunds.mjs";
import { continueRules, fillRules } from "./rules.mjs";
import { continueSchedules, fillSchedules } from "./schedules.mjs";
import { continueStaff, fillStaff } from "./staff.mjs";
import { continueStepRecords, fillStepRecords } from "./step-records.mjs";
import { continueStepValues, fillStepValues } from "./step-values.mjs";
import { continueStickyWorkers, fillStickyWorkers } from "./sticky-workers.mjs";
import { continueUndos, fillUndos } from "./undos.mjs";
import { continueUsage, fillUsage } from "./usage.mjs";
import { continueWaits, fillWaits } from "./waits.mjs";

/**
 * Fills a node, with the help of `libraries`. Gives who can ask (`{ name: { id, key } }` or `{ name: { token } }`), what
 * each is to ask (`[[name, path, { body, headers }?]]`), what is left `unfinished`, and `close` for the connections that
 * are to stay open until the node is killed. `only` names the parts to tell, if not all.
 */
export async function tell(server, libraries, only) {
  const open = [];
  const fills = {
    packedStreams: () => fillPackedStreams(server),
    // These take the longest, so they come before the parts whose leases and tokens expire.
    frameworks: () => fillFrameworks(server, libraries),
    stepRecords: () => fillStepRecords(server, libraries),
    stepValues: () => fillStepValues(server, libraries),
    cleanups: () => fillCleanups(server, libraries),
    undos: () => fillUndos(server, libraries),
    market: () => fillMarket(server, libraries),
    stickyWorkers: () => fillStickyWorkers(server),
    rules: () => fillRules(server),
    usage: () => fillUsage(server),
    schedules: () => fillSchedules(server),
    events: () => fillEvents(server),
    files: () => fillFiles(server),
    first: () => fillFirst(server),
    refunds: () => fillRefunds(server),
    staff: () => fillStaff(server),
    orders: () => fillOrders(server),
    queues: () => fillQueues(server, open),
    apps: () => fillApps(server),
    hosted: () => fillHosted(server, libraries.typescript),
    conversations: () => fillConversations(server),
    endUsers: () => fillEndUsers(server),
    doors: () => fillDoors(server),
    waits: () => fillWaits(server),
    parked: () => fillParked(server, libraries),
  };
  const parts = {};
  for (const [name, fill] of Object.entries(fills)) if (!only || only.includes(name)) parts[name] = await fill();
  return {
    who: Object.assign({}, ...Object.values(parts).map(({ who }) => who)),
    asked: Object.values(parts).flatMap(({ asked = [] }) => asked),
    unfinished: Object.fromEntries(Object.entries(parts).map(([name, { unfinished }]) => [name, unfinished])),
    close: () => open.forEach((close) => close()),
  };
}

/** The parts of the story after which every metric that has labels has been counted. */
export async function tellBriefly(server) {
  const open = [];
  await fillFirst(server);
  await fillQueues(server, open);
  return { close: () => open.forEach((close) => close()) };
}

/**
 * Goes on with what a release left unfinished, in a subtest of `t` for each part that its archive has. `libraries` are
 * today's. `keptLibrary` is the folder of the release's TypeScript library, if that is to host its instance too.
 * The frameworks are slow to import, so ../frameworks.test.mjs continues their part.
 */
export async function finish(t, { server, who, unfinished = {}, isPrevious }, libraries, keptLibrary) {
  const steps = {
    queues: ["queued tasks go on", (left) => continueQueues(server, who, left)],
    apps: ["an app's keys, history, group and questions go on", (left) => continueApps(server, who, left)],
    packedStreams: ["packed streams have all chunks and their keys", (left) => continuePackedStreams(server, left)],
    conversations: ["conversations branch, and free their held turn", (left) => continueConversations(server, left)],
    endUsers: ["end users' tokens reach what they own, and no more", (left) => continueEndUsers(server, left)],
    doors: ["each door takes the answer to its question", (left) => continueDoors(server, left, isPrevious)],
    rules: ["rules still hold their tasks, and free them when there is room", (left) => continueRules(server, left)],
    usage: ["usage counts on, and spent budgets can be raised", (left) => continueUsage(server, left)],
    events: ["events are kept, and callback URLs still deliver", (left) => continueEvents(server, left)],
    files: ["files keep their bytes, readers and signed addresses", (left) => continueFiles(server, left)],
    orders: ["orders and a hiring are finished and paid", (left) => continueOrders(server, left)],
    refunds: ["refunds keep their keys, and disputes are closed", (left) => continueRefunds(server, left)],
    staff: ["staff tokens keep their roles", (left) => continueStaff(server, left)],
    undos: [
      "each library undoes its steps, and catches its errors again",
      (left) => continueUndos(server, left, libraries),
    ],
    stepValues: [
      "recorded values and errors keep their classes",
      (left) => continueStepValues(server, left, libraries),
    ],
    market: [
      "each library finishes its deals, votes, charges and message handlers",
      (left) => continueMarket(server, left, libraries),
    ],
    cleanups: ["each library runs the cleanups that it deferred", (left) => continueCleanups(server, left, libraries)],
    stickyWorkers: ["tasks and turns return to their sticky worker", (left) => continueStickyWorkers(server, left)],
    // These move the node's clock, which ends the leases and tokens of those above.
    hosted: [
      "a hosted instance has its state, database and timers",
      (left) => continueHosted(server, who, left, libraries.typescript, keptLibrary),
    ],
    waits: ["parked tasks wake at answers, children's ends and times", (left) => continueWaits(server, left)],
    parked: ["each library finishes the tasks that it parked", (left) => continueParked(server, left, libraries)],
    stepRecords: [
      "each library replays step records of every kind",
      (left) => continueStepRecords(server, left, libraries),
    ],
    schedules: ["schedules run at their recorded times", (left) => continueSchedules(server, left)],
  };
  for (const [part, [title, step]] of Object.entries(steps))
    if (unfinished[part]) await t.test(title, () => step(unfinished[part]));
}
