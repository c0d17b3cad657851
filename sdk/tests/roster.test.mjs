// Checks how `watchAgents` turns presence frames into online and offline events.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Roster } from "../typescript/dist/client/agents/roster.js";

const sockets = (...refs) => ({ metas: refs.map((phx_ref) => ({ phx_ref, status: "online", capabilities: [] })) });
const shown = (changes) => changes.map(({ type, agent }) => `${agent.id} ${type}`);

test("an agent is online from its first connection to its last, also across the watcher's reconnects", () => {
  const roster = new Roster();
  assert.deepEqual(shown(roster.replace({ a: sockets("1", "2"), b: sockets("3") })), ["a online", "b online"]);
  assert.deepEqual(roster.apply({ joins: { b: sockets("4") }, leaves: { a: sockets("1"), b: sockets("3") } }), []);
  assert.deepEqual(shown(roster.replace({ a: sockets("5"), c: sockets("6") })), ["b offline", "c online"]);
  assert.deepEqual(shown(roster.apply({ leaves: { a: sockets("5") } })), ["a offline"]);
});
