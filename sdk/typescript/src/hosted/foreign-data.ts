// Keeps an instance from starting while it has state or schedules that its class cannot read. That can happen after an
// operator has handed a class from a Cloudflare project to this library's `Agent`, or the other way.
//
// The library's `Agent` keeps its state and schedules on the Muster server. Cloudflare's SDK keeps both in the
// instance's database, and uses a single server timer, which is the Durable Object's alarm.

import type { TimerEntry } from "./frames.js";
import type { InstanceRun } from "./run.js";
import { KeyValues } from "./sql/key-values.js";

/** The id and the method of the alarm's timer, and the alarm's key in `METADATA_TABLE`. */
export const ALARM_ID = "alarm";
export const METADATA_TABLE = "_cf_METADATA";

const isAlarm = ({ id, call }: TimerEntry): boolean => id === ALARM_ID && call === ALARM_ID;

/** A state of `null` counts as none, because neither class has another way to delete its state. */
const isPresent = (serverState: unknown): boolean => serverState !== undefined && serverState !== null;

function hasCloudflareState({ database }: InstanceRun): boolean {
  if (!database.hasTable("cf_agents_state")) return false;
  const rows = database.run("SELECT 1 FROM cf_agents_state WHERE id = 'cf_state_row_id' AND state != 'null'");
  return !rows.next().done;
}

function foreignDataError(what: string, writer: string): Error {
  return new Error(
    `The instance does not start, because it has ${what} from ${writer}, which this class cannot read. Nothing ` +
      "has been deleted. Hand the class back to the former code with `muster class assign`. In that code, copy what " +
      "you need into a SQL table, call setState(null), and cancel the schedules and the alarm. To discard all of " +
      "the instance's data instead, run `muster instance remove`.",
  );
}

/** Throws if the library's `Agent` would ignore what a Cloudflare project has stored. */
export function rejectProjectData(run: InstanceRun, serverState: unknown, timers: TimerEntry[]): void {
  const writer = "a Cloudflare project";
  if (!isPresent(serverState) && hasCloudflareState(run)) throw foreignDataError("a state", writer);

  // An agent's own schedule can have the same id and method as the alarm's timer.
  const metadata = new KeyValues(() => run.database, METADATA_TABLE);
  if (timers.some(isAlarm) && metadata.get(ALARM_ID) !== undefined) {
    throw foreignDataError("schedules or an alarm", writer);
  }
}

/** Throws if a Durable Object would ignore what the library's `Agent` has stored. */
export function rejectAgentData(run: InstanceRun, serverState: unknown, timers: TimerEntry[]): void {
  const writer = "Muster's Agent class";
  if (isPresent(serverState) && !hasCloudflareState(run)) throw foreignDataError("a state", writer);
  if (!timers.every(isAlarm)) throw foreignDataError("schedules", writer);
}
