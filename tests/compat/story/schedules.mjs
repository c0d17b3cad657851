// Schedules with each kind of timing: for plain tasks and for an end user's conversation, paused, and with an open run.

import assert from "node:assert/strict";
import { becomes } from "../../harness/hosted-world.mjs";
import { Schedules } from "../../harness/schedules.mjs";
import { DAY_MS, HOUR_MS } from "../../harness/time.mjs";
import { timeOf } from "../clock.mjs";
import { Parties } from "./parties.mjs";

/** Longer than the earlier parts of the story move the clock. */
const DUE_MS = 3 * DAY_MS;
const TOKYO_OFFSET_MS = 9 * HOUR_MS;
const USER = "ada";

export async function fillSchedules(server) {
  const parties = await Parties.make(server, "digest");
  const schedules = new Schedules(parties, USER);
  const inTokyo = new Date(Date.now() + DUE_MS + TOKYO_OFFSET_MS);
  const task = { input: "news é😀", tags: { org: "acme" } };
  const declared = {
    interval: { every_ms: DUE_MS, spread_ms: HOUR_MS, task },
    cron: { cron: `0 ${inTokyo.getUTCHours()} * * ${inTokyo.getUTCDay()}`, time_zone: "Asia/Tokyo", task },
    once: { at: new Date(Date.now() + DUE_MS).toISOString(), conversation: "daily", task },
    busy: { every_ms: DUE_MS, if_busy: "skip", task },
    paused: { every_ms: DUE_MS, task },
  };
  const dueAt = {};
  for (const [name, fields] of Object.entries(declared)) [dueAt[name]] = (await schedules.set(name, fields)).next_times;
  await schedules.ok("POST", "/busy/run", {});
  await schedules.ok("PATCH", "/paused", { paused: true });
  await new Schedules(parties).set("leap day", { cron: "0 8 29 2 *", task });
  const ofUser = ["", ...Object.keys(declared).map((name) => `/${name}`)];
  const paths = ["/schedules", ...ofUser.map((path) => `/schedules${path}?external_client=${USER}`)];
  return {
    who: { digestClient: parties.kept.client },
    asked: paths.map((path) => ["digestClient", path]),
    unfinished: { parties: parties.kept, declared, dueAt },
  };
}

export async function continueSchedules(server, { parties: kept, declared, dueAt }) {
  const parties = Parties.on(server, kept);
  const schedules = new Schedules(parties, USER);
  const { next_times } = await schedules.set("interval", declared.interval);
  assert.equal(next_times[0], dueAt.interval, "declaring a schedule again keeps its next time");

  await server.advanceClock(Date.parse(dueAt.paused) + 2 * HOUR_MS - (await timeOf(server)));
  for (const name of ["interval", "cron", "once"]) {
    await becomes(() => schedules.outcomes(name), ["started"]);
    const task = await parties.show({ id: (await schedules.show(name)).runs[0].task_id });
    assert.deepEqual(
      [task.schedule, task.external_client, task.tags, task.input.text ?? task.input, Boolean(task.is_instruction)],
      [{ name, due_at: dueAt[name] }, USER, declared[name].task.tags, declared[name].task.input, name === "once"],
    );
  }
  await becomes(() => schedules.outcomes("busy"), ["started", "skipped"]);
  assert.deepEqual(await schedules.outcomes("paused"), []);
}
