// One of everything that a store can hold, made as clients make it, and what is asked about it afterwards.

import { fillFirst } from "./accounts-and-tasks.mjs";
import { continueApps, fillApps } from "./apps.mjs";
import { continueHosted, fillHosted } from "./hosted.mjs";
import { continueQueues, fillQueues } from "./queues.mjs";

/**
 * Fills a node. Gives who can ask (`{ name: { id, key } }`), what each is to ask (`[[name, path]]`), what is left
 * `unfinished`, and `close` for the connections that are to stay open until the node is killed.
 */
export async function tell(server) {
  const open = [];
  const [first, queues, apps, hosted] = [
    await fillFirst(server),
    await fillQueues(server, open),
    await fillApps(server),
    await fillHosted(server),
  ];
  return {
    who: { ...first.who, ...queues.who, ...apps.who, ...hosted.who },
    asked: [...first.asked, ...queues.asked, ...apps.asked],
    unfinished: { queues: queues.unfinished, apps: apps.unfinished, hosted: hosted.unfinished },
    close: () => open.forEach((close) => close()),
  };
}

/** Goes on with what a release left unfinished. `libraries` are the folders of TypeScript libraries to host with. */
export async function finish({ server, who, unfinished }, libraries) {
  await continueQueues(server, who, unfinished.queues);
  await continueApps(server, who, unfinished.apps);
  await continueHosted(server, who, unfinished.hosted, libraries);
}

/** Asks as one of `who`. `/v1` has no envelope, and takes its key as a bearer token. */
export async function ask(server, { key }, path) {
  if (!path.startsWith("/v1/")) return server.request("GET", `/api/v1${path}`, { key });
  const { status, body } = await server.request("GET", path, { token: key });
  return { status, data: body };
}
