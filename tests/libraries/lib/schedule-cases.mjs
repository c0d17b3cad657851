// How every library declares schedules, sends instructions, and starts children that outlast their parent.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { failureOf } from "./project.mjs";

const DAY_MS = 86_400_000;
const CHAT = { user: "u 1", conversation: "c" };

export const SCHEDULE_CASES = {
  async "a caller keeps schedules and sends instructions, which only the worker's history has"(project) {
    await project.worker();
    const options = [["cause"], ["write", "Morning"]];
    const timing = { cron: "0 8 29 2 *", timeZone: "Europe/Berlin", ifBusy: "queue", lateMs: 5_000, spreadMs: 1_000 };
    const declare = ["schedule", "b/1", "Digest", { ...timing, ...CHAT, options }];
    const act = (action, name = "b/1") => ["onSchedule", action, name, CHAT.user];
    const [first, once, own, , again, run, resumed, listed, ...deletions] = await project.caller([
      declare,
      ["schedule", "a", "Once", { at: "2099-01-01T08:00", timeZone: "Asia/Tokyo", user: CHAT.user }],
      ["schedule", "own", "Daily", { everyMs: DAY_MS }],
      act("pause"),
      declare,
      act("run"),
      act("resume"),
      ["schedules", CHAT.user],
      act("delete", "a"),
      act("delete", "a"),
      act("get", "a"),
    ]);
    assert.deepEqual(
      [first.cron, first.time_zone, first.if_busy, first.late_ms, first.spread_ms, first.task],
      [...Object.values(timing), { capability: "script", input: { text: "Digest", options } }],
    );
    assert.deepEqual([Date.parse(once.at), own.every_ms], [Date.parse("2098-12-31T23:00Z"), DAY_MS]);
    assert.deepEqual([again.paused, resumed.next_times], [true, first.next_times]);
    assert.deepEqual(listed, [once, resumed]);
    assert.deepEqual(deletions, [true, false, { error: "not_found" }]);
    const digest = await project.client.task(run.task_id).result();
    assert.deepEqual(digest, [true, "Digest", "b/1", true]);

    const script = [["cause"], ["recent", 5], ["write", "Hello"]];
    const calls = [["instruct", "c", CHAT.user, "Greet", script], ["result"], ["history", "c", CHAT.user]];
    const [, result, history] = await project.caller(calls);
    assert.deepEqual(result, [
      [true, "Greet", null, false],
      ["Digest", "Morning", "Greet"],
    ]);
    assert.deepEqual(history, ["Morning", "Hello"]);
  },

  async "a handler schedules once, and its started child posts after the turn, also through a retry"(project) {
    await project.worker();
    const research = [
      ["receive", "found"],
      ["post", "Report", [["cause"]]],
    ];
    const script = [
      ["step", "tool", [["schedule", "reminder", "Remind", { afterMs: DAY_MS }]]],
      ["schedule", "plain", "Tidy", { everyMs: DAY_MS, conversation: null }],
      ["schedules"],
      ["deleteSchedule", "plain"],
      ["deleteSchedule", "plain"],
      ["start", research],
      ["once", "failure", [["fatal", "after the start"]]],
    ];
    const failed = await project.submit(script, CHAT);
    await failureOf(failed);
    const schedules = await project.client.schedules(CHAT);
    const turn = await failed.retry();
    const [reminder, plain, names, hasDeleted, hasDeletedAgain, child] = await turn.result();
    assert.deepEqual([[reminder], await project.client.schedules(CHAT)], [schedules, schedules]);
    assert.deepEqual(
      [reminder.conversation, plain.conversation, names, hasDeleted, hasDeletedAgain],
      ["c", null, ["plain", "reminder"], true, false],
    );
    assert.deepEqual(
      (await project.children(turn)).map(({ id }) => id),
      [child],
    );

    await project.server.ok("POST", `/api/v1/tasks/${child}/events`, {
      key: project.env.MUSTER_KEY,
      body: { name: "found" },
    });
    const chat = project.client.conversation("c", CHAT);
    const posted = await until("the child posts", async () => (await chat.turns()).find((it) => it.is_instruction));
    assert.deepEqual(await project.client.task(posted.id).result(), [true, "Report", null, false]);
  },
};
