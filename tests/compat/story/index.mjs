// One of everything that a store can hold, made as clients make it, and what is asked about it afterwards.
//
// Each part has a `fill`, which a release runs, and a `continue`, which today's node runs on the release's store.

import { fillFirst } from "./accounts-and-tasks.mjs";
import { continueApps, fillApps } from "./apps.mjs";
import { continueConversations, fillConversations } from "./conversations.mjs";
import { continueDoors, fillDoors } from "./doors.mjs";
import { continueEndUsers, fillEndUsers } from "./end-users.mjs";
import { continueHosted, fillHosted } from "./hosted.mjs";
import { continuePackedStreams, fillPackedStreams, packChunks } from "./packed-streams.mjs";
import { continueParked, fillParked } from "./parked.mjs";
import { continueQueues, fillQueues } from "./queues.mjs";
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
 */
export async function finish(t, { server, who, unfinished = {} }, libraries, keptLibrary) {
  const steps = {
    queues: ["queued tasks go on", (left) => continueQueues(server, who, left)],
    apps: ["an app's keys, history, group and questions go on", (left) => continueApps(server, who, left)],
    packedStreams: ["packed streams have all chunks and their keys", (left) => continuePackedStreams(server, left)],
    conversations: ["conversations branch, and free their held turn", (left) => continueConversations(server, left)],
    endUsers: ["end users' tokens reach what they own, and no more", (left) => continueEndUsers(server, left)],
    doors: ["the doors answer scripted runs as they did", (left) => continueDoors(server, left)],
    // These move the node's clock, which ends the leases and tokens of those above.
    hosted: [
      "a hosted instance has its state, database and timers",
      (left) => continueHosted(server, who, left, libraries.typescript, keptLibrary),
    ],
    waits: ["parked tasks wake at answers, children's ends and times", (left) => continueWaits(server, left)],
    parked: ["each library finishes the tasks that it parked", (left) => continueParked(server, left, libraries)],
  };
  for (const [part, [title, step]] of Object.entries(steps))
    if (unfinished[part]) await t.test(title, () => step(unfinished[part]));
}
