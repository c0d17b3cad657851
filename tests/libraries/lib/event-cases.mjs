// How every library receives events, and sends them.

import assert from "node:assert/strict";
import { failureOf, warningsOf } from "./project.mjs";

const receive = (name, ...more) => ["receive", name, ...more];

export const EVENT_CASES = {
  async "the nth receive takes the nth event, and a timeout or a lost race takes none"(projects) {
    const project = await projects.fresh();
    const task = await project.submit(
      [
        ["all", [receive("a")], [receive("a")]],
        ["race", ["b", [receive("b")]], ["c", [receive("c")]]],
        receive("late", 1, "none"),
        ["note", "timed out"],
        receive("late"),
        receive("last"),
        receive("late", 1, "no repeat"),
      ],
      { tags: { order: "7" } },
    );
    for (const [name, body] of Object.entries({ a: 1, b: "b", c: "c" })) await task.notify(name, body);
    await task.notify("a", 2);
    await project.worker({ slots: 1 });
    await project.noted(task, "timed out");
    await project.parked(task);
    const events = await project.get(`/tasks/${task.id}/events`);
    const calls = [
      ["task", task.id],
      ["event", "late", { n: 3 }, "key"],
      ["notify", { order: "7" }, "late", { n: 3 }, "key"],
      ["notify", { order: "7" }, "last", 4, "key"],
    ];
    assert.deepEqual(await project.caller(calls), [null, null, 1, 1]);
    const [both, [winner, body], ...others] = await task.result();
    assert.deepEqual([both, body, others], [[1, 2], winner, ["none", { n: 3 }, 4, "no repeat"]]);
    assert.deepEqual(
      events.filter(({ taken }) => !taken).map(({ name }) => name),
      [winner === "b" ? "c" : "b"],
    );
  },

  async "a task that completes is warned only of an event for which its last wait has timed out"(projects) {
    const project = await projects.withWorker();
    const timeOut = [receive("paid", 1, "none"), ["note", "timed out"], receive("end")];
    for (const [script, expected] of [
      [timeOut, ["event_unread"]],
      [[...timeOut, receive("paid")], []],
    ]) {
      const task = await project.submit(script);
      await project.noted(task, "timed out");
      await project.parked(task);
      for (const name of ["paid", "paid", "never awaited", "end"]) await task.notify(name, 1);
      await task.result();
      assert.deepEqual(await warningsOf(task), expected);
    }
  },

  async "a race's loser gives back an event that it has not acted on, and warns of any other"(projects) {
    const project = await projects.fresh();
    const slow = [receive("a"), ["note", "taken"], ["pause", 60_000]];
    const task = await project.submit([["race", ["slow", slow], ["quick", [receive("b")]]], receive("a")]);
    await task.notify("a", 1);
    await project.worker();
    await project.noted(task, "taken");
    await task.notify("b", 2);
    assert.deepEqual(await task.result(), [["quick", 2], 1]);
    assert.deepEqual(await warningsOf(task), []);

    const busy = [receive("a"), ["note", "taken"], receive("never")];
    const parked = await project.submit([["race", ["busy", busy], ["quick", [receive("b")]]], receive("a")]);
    await parked.notify("a", 1);
    await project.noted(parked, "taken");
    await project.parked(parked);
    await parked.notify("b", 2);
    assert.deepEqual(await parked.result(), [["quick", 2], 1]);
  },

  async "a race's loser gives back an event that it took before a retry"(projects) {
    const project = await projects.fresh();
    const asleep = [receive("a"), ["note", "taken"], ["sleep", 3_600_000]];
    const task = await project.submit([
      ["race", ["asleep", asleep], ["quick", [receive("b")]]],
      receive("a", 1, "lost"),
    ]);
    await task.notify("a", 1);
    await project.worker({ slots: 1 });
    await project.noted(task, "taken");
    await project.parked(task);
    await task.cancel();
    const retry = await task.retry();
    await retry.notify("b", 2);
    assert.deepEqual(await retry.result(), [["quick", 2], 1]);
  },

  async "a callback comes byte for byte, also to the retry of a task that has waited in vain"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([
      ["url", "video"],
      receive("video", 1),
      ["callback", "video"],
      ["query", "video"],
    ]);
    assert.equal((await failureOf(task)).details.step, "video");
    const [url, ...later] = project.notes(task);
    assert.deepEqual(later, [], "it has no other try");
    const post = (body) => fetch(url, { method: "POST", body, headers: { "x-signature": "s" } });
    for (const body of ['"first"', new Uint8Array([255, 0, 13])]) assert.equal((await post(body)).status, 200);
    assert.equal((await fetch(`${url}?outcome=not+paid%21`, { method: "POST" })).status, 200);
    const retry = await task.retry();
    assert.deepEqual(await retry.result(), ["first", [[255, 0, 13], "s", null], "outcome=not+paid%21"]);
    assert.deepEqual(project.notes(retry), [url]);
    await assert.rejects(retry.notify("video"), { name: "Conflict", code: "task_ended" });
  },
};
