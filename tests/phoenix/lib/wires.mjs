// A node for one suite, and raw sockets to it that are closed after each test.

import { afterEach } from "node:test";
import { sharedNode } from "../../harness/node.mjs";
import { MANY } from "../../harness/streams.mjs";
import { Wire } from "../../harness/wire.mjs";

export const RELAXED = ["drills.enabled=true", `limits.auth_failures_per_ip=${MANY}`, `limits.joins_per_agent=${MANY}`];

const wires = [];

export async function open(url, options) {
  const wire = await Wire.open(url, options);
  wires.push(wire);
  return wire;
}

export const closeAll = () => wires.splice(0).forEach((wire) => wire.close());
export const socketUrl = (server, mount, key, vsn = "2.0.0") =>
  `${server.ws}${mount}/websocket?api_key=${key}&vsn=${vsn}`;

/** A node for the tests of one suite; wires are closed after each test. */
export function serve(set = RELAXED) {
  afterEach(closeAll);
  return sharedNode(set);
}
