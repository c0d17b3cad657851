// How every library declares schedules, sends instructions, and starts children that outlast their parent.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { failureOf } from "./project.mjs";

const DAY_MS = 86_400_000;
const CHAT = { user: "u 1", conversation: "c" };

/** Returns once the task waits for the event. */
const receiving = (project, { id }, name, key) =>
  until(`a wait for "${name}"`, async () =>
    (await project.get(`/tasks/${id}/steps?limit=100`, key)).some(
      (step) => step.name === name && step.status === "waiting",
    ),
  );
const send = (project, { id }, name) =>
  project.server.ok("POST", `/api/v1/tasks/${id}/events`, { key: project.env.MUSTER_CLIENT_KEY, body: { name } });

export const SCHEDULE_CASES = {
  async "a caller keeps schedules and sends instructions, which only the worker's history has"(projects) {
    const project = await projects.withWorker();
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

  async "a handler schedules once, and its started child posts after the turn, also through a retry"(projects) {
    const project = await projects.withWorker();
    const own = { ...CHAT, user: "u 2" };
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
    const failed = await project.submit(script, own);
    await failureOf(failed);
    const schedules = await project.client.schedules({ user: own.user });
    const turn = await failed.retry();
    const [reminder, plain, names, hasDeleted, hasDeletedAgain, child] = await turn.result();
    assert.deepEqual([[reminder], await project.client.schedules({ user: own.user })], [schedules, schedules]);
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
    const chat = project.client.conversation("c", { user: own.user });
    const posted = await until("the child posts", async () => (await chat.turns()).find((it) => it.is_instruction));
    assert.deepEqual(await project.client.task(posted.id).result(), [true, "Report", null, false]);
  },

  async "two equal calls in a step start two children"(projects) {
    const project = await projects.withWorker();
    const start = ["start", [["write", "Hello"]]];
    const parent = await project.submit([["step", "tool", [start, start]]]);
    await parent.result();
    assert.equal((await project.children(parent)).length, 2);
  },

  async "a caller finds, reads and answers a started child that asks staff"(projects) {
    const project = await projects.fresh();
    await project.worker();
    const start = ["start", [["approve", "Pay?", "pay"]]];
    const root = await project.submit([start], { user: CHAT.user, tags: { org: "acme" } });
    const child = await root.result();
    await project.parked({ id: child });
    const [[question, ...others], ofOther, own, all, , record, , result, left, ...byUser] = await project.caller([
      ["openQuestions", { user: CHAT.user, capability: "script", tags: { org: "acme" }, created_after: "1h" }],
      ["openQuestions", { user: "other" }],
      ["tasks", { status: "pending" }, 10],
      ["tasks", { status: "pending", descendants: true }, 10],
      ["task", child],
      ["get"],
      ["answer", "pay", true],
      ["result"],
      ["openQuestions", {}],
      ["tasks", { user: CHAT.user }, 10],
      ["tasks", { user: "other" }, 10],
    ]);
    assert.deepEqual([byUser[0].length, byUser[1].length], [1, 0]);
    const { id, kind, prompt, to, task_id, capability, external_client, tags, created_at } = question;
    assert.deepEqual(
      [id, kind, prompt, to, task_id, capability, external_client, tags.org, created_at],
      ["pay", "approval", "Pay?", "owner", child, "script", CHAT.user, "acme", record.created_at],
    );
    assert.deepEqual([others, ofOther, left, own.length, all.length], [[], [], [], 0, 1]);
    assert.deepEqual([record.id, record.parent_task_id, result], [child, root.id, true]);
  },

  async "a handler and a caller set titles, and without a conversation a title or post fails at once"(projects) {
    const project = await projects.fresh();
    await project.worker();
    const setTitle = ["setTitle", ` \n${"🧭".repeat(201)}`];
    await (await project.submit([["call", "script", [setTitle]]], CHAT)).result();
    await (await project.submit([], { ...CHAT, conversation: "d" })).result();
    const [, all, found, own] = await project.caller([
      ["rename", "d", CHAT.user, "Trip to Lisbon & Porto"],
      ["titles", CHAT.user, null],
      ["titles", CHAT.user, "porto & trip"],
      ["titles", null, null],
    ]);
    assert.deepEqual([all, found, own], [["Trip to Lisbon & Porto", "🧭".repeat(200)], [all[0]], []]);

    for (const instruction of [setTitle, ["post", "Report", []]]) {
      const task = await project.submit([instruction]);
      assert.match((await failureOf(task)).message, /not part of a conversation: pass `conversation`/);
      assert.equal((await task.get()).attempt, 1);
    }
  },

  async "each retry continues the children that its kept steps have started, and no others"(projects) {
    const project = await projects.fresh();
    const worker = await project.worker();
    const step = (name, ...script) => ["step", name, script];
    const child = (name) => ["start", [step("work", ["note", name]), ["receive", "go"]]];
    const script = [
      step("tool", step("inner", child("nested")), ["start", [["note", "short"]]]),
      ["race", ["loser", [child("loser"), ["receive", "never"]]], ["winner", [["receive", "win"]]]],
      step("varying", ["once", "first", [["fatal", "no"]]], child("other")),
      step("again", child("dropped")),
      ["receive", "end"],
    ];
    const all = [];
    /** Returns once the task waits for the event, and its children have done their work. */
    async function settled(task, event, count) {
      await receiving(project, task, event);
      await until("its children", async () => (await project.children(task)).length >= count);
      const children = await project.children(task);
      assert.equal(children.length, count);
      for (const it of children) {
        const hasCompleted = async () => (await project.get(`/tasks/${it.id}`, key)).status === "completed";
        await (it.id === short ? until("it completes", hasCompleted) : receiving(project, it, "go", key));
      }
      all.push(...children);
    }

    const first = await project.submit(script);
    const key = project.env.MUSTER_KEY;
    const { task: short } = await until("a note", () => worker.lines.find(({ note }) => note === "short"));
    await settled(first, "win", 3);
    await receiving(project, first, "never");
    await send(project, first, "win");
    await failureOf(first);

    const second = await first.retry();
    await settled(second, "end", 4);
    await second.cancel();

    const third = await second.retry();
    await settled(third, "end", 4);
    await worker.kill();
    await third.cancel();

    const last = await third.retry({ from: "again" });
    await project.worker();
    await settled(last, "end", 4);
    await send(project, last, "end");
    await last.result();
    assert.deepEqual(project.notes(...all).sort(), ["dropped", "dropped", "loser", "nested", "other", "short"]);
  },

  async "a retry fails if its started child cannot be continued, and names the step that starts it anew"(projects) {
    const project = await projects.withWorker();
    const child = [["rethrow", [["step", "charge", [["fatal", "no"]]]], [["step", "refund", []]]]];
    const failed = await project.submit([
      ["try", [["step", "tool", [["start", child]]]]],
      ["receive", "end"],
    ]);
    await receiving(project, failed, "end");
    await until("the child fails", async () => (await project.children(failed))[0]?.status === "failed");
    await failed.cancel();
    const refused = await failed.retry();
    const { message } = await failureOf(refused);
    const [, number] = message.match(
      /could not retry the child task of step (\d+): .*ran a step while handling its error/,
    );
    const anew = await refused.retry({ from: Number(number) });
    await receiving(project, anew, "end");
    assert.equal((await project.children(anew)).length, 1);
  },
};
