// A fleet with its doors, and a worker or a relay behind them.

import { appFor } from "../../harness/conversations.mjs";
import { binary } from "../../harness/server.mjs";
import { Program } from "../../libraries/lib/project.mjs";
import { Doors } from "./doors.mjs";
import { scriptedWorker } from "./worker.mjs";

export async function doorsOf(fleet, { url = fleet.node.url, user } = {}) {
  if (user) fleet.app ??= await appFor(fleet, { turns_per_minute: 1_000 });
  return new Doors(url, fleet.capability, user ? fleet.app.user(user) : fleet.client);
}

export async function withWorker(fleet, options) {
  return { fleet, doors: await doorsOf(fleet, options), worker: await scriptedWorker(fleet) };
}

export function start(open, command, env) {
  const program = new Program(command, undefined, env);
  open.push(() => program.kill());
  return program;
}

/** Starts `muster connect`. */
export async function connect(fleet, protocol, url, ...more) {
  fleet.relayAgent ??= await fleet.agent();
  const command = [binary(), "connect", url, "--protocol", protocol, "--capability", fleet.capability, ...more];
  return start(fleet.open, command, { MUSTER_URL: fleet.node.url, MUSTER_KEY: fleet.relayAgent.key }).says(/Serving/);
}
