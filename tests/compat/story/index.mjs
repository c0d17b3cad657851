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
import { continuePackedStreams, fillPackedStreams, packChunks } from "./packed-streams.mjs";
import { continueParked, fillParked } from "./parked.mjs";
import { continueQueues, fillQueues } from "./queues.mjs";
import { continueRules, fillRules } from "./rules.mjs";
import { continueSchedules, fillSchedules } from "./schedules.mjs";
import { continueStepRecords, fillStepRecords } from "./step-records.mjs";
import { continueStepValues, fillStepValues } from "./step-values.mjs";
import { continueStickyWorkers, fillStickyWorkers } from "./sticky-workers.mjs";
import { continueUsage, fillUsage } from "./usage.mjs";
import { continueWaits, fillWaits } from "./waits.mjs";

/**
 * Fills a node, with the help of `libraries`. Gives who can ask (`{ name: { id, key } }` or `{ name: { token } }`), what
 * each is to ask (`[[name, path, { body, headers }?]]`), what is left `unfinished`, and `close` for the connections that
 * are to stay open until the node is killed.
 */
export async function tell(server, libraries) {
  const open = [];
  const packedStreams = await fillPackedStreams(server);
  await packChunks(server);
  const parts = {
    packedStreams,
    // These take the longest, so they come before the parts whose leases and tokens expire.
    frameworks: await fillFrameworks(server, libraries),
    stepRecords: await fillStepRecords(server, libraries),
    stepValues: await fillStepValues(server, libraries),
    cleanups: await fillCleanups(server, libraries),
    market: await fillMarket(server, libraries),
    stickyWorkers: await fillStickyWorkers(server),
    rules: await fillRules(server),
    usage: await fillUsage(server),
    schedules: await fillSchedules(server),
    events: await fillEvents(server),
    files: await fillFiles(server),
    first: await fillFirst(server),
    queues: await fillQueues(server, open),
    apps: await fillApps(server),
    hosted: await fillHosted(server, libraries.typescript),
    conversations: await fillConversations(server),
    endUsers: await fillEndUsers(server),
    doors: await fillDoors(server),
    waits: await fillWaits(server),
    parked: await fillParked(server, libraries),
  };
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
export async function finish(t, { server, who, unfinished = {} }, libraries, keptLibrary) {
  const steps = {
    queues: ["queued tasks go on", (left) => continueQueues(server, who, left)],
    apps: ["an app's keys, history, group and questions go on", (left) => continueApps(server, who, left)],
    packedStreams: ["packed streams have all chunks and their keys", (left) => continuePackedStreams(server, left)],
    conversations: ["conversations branch, and free their held turn", (left) => continueConversations(server, left)],
    endUsers: ["end users' tokens reach what they own, and no more", (left) => continueEndUsers(server, left)],
    doors: ["the doors answer scripted runs as they did", (left) => continueDoors(server, left)],
    rules: ["rules still hold their tasks, and free them when there is room", (left) => continueRules(server, left)],
    usage: ["usage counts on, and spent budgets can be raised", (left) => continueUsage(server, left)],
    events: ["events are kept, and callback URLs still deliver", (left) => continueEvents(server, left)],
    files: ["files keep their bytes, readers and signed addresses", (left) => continueFiles(server, left)],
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
