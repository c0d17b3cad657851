// A node that the tests of one suite share.

import { after, before, describe } from "node:test";
import { restAt } from "./rest.mjs";
import { Server } from "./server.mjs";
import { Connections, ROOMY } from "./streams.mjs";

/**
 * Starts a node with exactly these settings before the tests of the enclosing suite, and gives their world, which has
 * `server` and `operator` from then on. After the tests `closers` are called, `connections` are closed, `finalCheck` gets
 * the server, and the node ends.
 */
export function sharedNode(set, finalCheck) {
  const world = { connections: new Connections(), closers: [], ...restAt(() => world.server) };
  before(async () => {
    world.server = await Server.start({ set });
    world.operator = { token: world.server.adminToken };
  });
  after(async () => {
    if (!world.server) return;
    try {
      for (const close of world.closers.splice(0)) await close();
      await world.connections.close();
      await finalCheck?.(world.server);
    } finally {
      await world.server.end();
    }
  });
  return world;
}

/** Makes an `onNode` whose suites all have the settings `set`, and the helpers and hooks that `extend(world)` adds before the node starts. */
export function onNodeWith({ set: common = [], extend, finalCheck }) {
  return (title, set, define) => {
    describe(title, () => {
      const world = sharedNode([...ROOMY, ...common, ...set], finalCheck);
      extend?.(world);
      define(world);
    });
  };
}

/** `onNode(title, settings, (world) => …)`: a suite with a node of its own, whose rate limits are not met by accident. */
export const onNode = onNodeWith({});
