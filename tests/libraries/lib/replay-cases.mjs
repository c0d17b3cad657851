// A replay is the same run, or its task stops before any effect is repeated, skipped or mismatched.

import assert from "node:assert/strict";
import { list } from "../../harness/admin.mjs";
import { range } from "../../harness/hosted-load.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { ONE_SLOT, openGate, replayed, step } from "./long-running.mjs";
import { answer, failureOf, partsOf, questionOf, textOf, warningsOf } from "./project.mjs";

const NEW_RELEASE = { env: { RELEASE: "new" } };
const WAIT = ["receive", "go"];
const noting = (name, ...more) => step(name, ["note", name], ...more);
/** Fails in the first attempt, and asks for the next try at once. */
const SHIP = noting("ship", ["first", [["retry", 0]]]);
const RENAMED = ["byRelease", [noting("charge")], [noting("pay")]];
const GREETING = ["first", [["write", "Hi. "]], [["write", "Hello. "]]];
/** Outdates the stream, if the second attempt comes here. */
const SIGNED_GREETING = [GREETING, step("sign")];
/** A worker parks a task at once for a wait of this length. */
const LONG_MS = 2_200;

const timed = (instruction, timer = "late") => ["race", ["done", [instruction]], [timer, [["sleep", 600_000]]]];
const streamed = (...script) => ["hire", "child", { to: "script", stream: true }, script];

/** Returns the first part that fits, as a live reader gets it. */
async function livePart(task, fits) {
  for await (const part of task.parts()) if (fits(part)) return part;
  return assert.fail("the task has ended without such a part");
}

const PARKED_RUNS = sized(10, 100);

const holdOf = (task) => until("the task is held", async () => (await task.get()).hold);

async function assertStopped(task, code) {
  await failureOf(task);
  const { error } = await task.get();
  assert.deepEqual([error.type, error.details.warning], ["strict_stop", code], error.message);
}

async function parkedAtWait(project, task) {
  await until("it waits for the event", async () => (await project.record(task)).waiting_for?.includes("event"));
  await project.parked(task);
}

/** Parks the scripts on a worker of the old release, stops that worker, and wakes the tasks. */
async function parkedBeforeDeploy(project, scripts, fields) {
  const old = await project.worker(ONE_SLOT);
  const tasks = await Promise.all(scripts.map((script) => project.submit([...script, WAIT, noting("after")], fields)));
  for (const task of tasks) await parkedAtWait(project, task);
  await old.kill("SIGTERM");
  for (const task of tasks) await task.notify("go");
  return tasks;
}

/** Starts a worker of the old release. A hosted agent runs on one host at a time, so its other host must stop. */
async function rollBack(project, deployed) {
  await project.worker();
  if (project.language === "hosted") await deployed.kill("SIGTERM");
}

export const REPLAY_CASES = {
  async "an order that the handler has refunded is not shipped, by another try or by a retry"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [noting("refund")]]]);
    await assertStopped(task, "step_after_failure");
    assert.deepEqual(project.notes(task), ["charge", "ship", "refund"]);
    await assert.rejects(task.retry(), { code: "invalid_payload", message: /from/ });
  },

  async "a refund inside a race or a map keeps the order from being shipped too"(projects) {
    const project = await projects.withWorker();
    const refunds = [
      timed(noting("refund")),
      timed(["note", "refund"]),
      ["catch", [timed(noting("refund", ["fatal", "no answer"]))], []],
      ["map", [[["value", "refund"]]], 1],
    ];
    for (const refund of refunds) {
      const task = await project.submit([["rethrow", [SHIP], [refund]]]);
      await assertStopped(task, "step_after_failure");
      assert.equal(project.notes(task).filter((note) => note === "ship").length, 1);
    }
  },

  async "the work that a later try does after a failed child is no replacement for that child"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const child = ["call", "script", [["fatal", "full"]]];
    const fallback = [["once", "flaky fallback", [["retry", 0]]], noting("fallback")];
    const task = await project.submit(
      [
        ["catch", [child], fallback],
        ["once", "replay", [["retry", 0]]],
      ],
      { tries_max: 5 },
    );
    await task.result();
    assert.deepEqual(project.notes(task), ["fallback"]);
  },

  async "a retry of unchanged code takes no later work for a replacement"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const child = ["call", "script", [step("enrich", ["once", "enrich", [["fatal", "no"]]])]];
    const handled = await project.submit([
      ["catch", [child], []],
      ["first", [["retry", 0]]],
      noting("save"),
      noting("ship", ["once", "closed", [["fatal", "closed"]]]),
    ]);
    await failureOf(handled);
    const retry = await handled.retry();
    await retry.result();
    assert.deepEqual(project.notes(handled, retry), ["save", "ship", "ship"]);
  },

  async "a retry runs two steps again that failed in one try after some of their work"(projects) {
    const project = await projects.withWorker();
    const deploy = (region) => step(region, noting(`build ${region}`), ["once", region, [["fatal", region]]]);
    const deployUs = ["catch", [deploy("us")], []];
    const task = await project.submit([["rethrow", [deploy("eu")], [deployUs]], deployUs]);
    await failureOf(task);
    const retry = await task.retry();
    await retry.result();
    assert.deepEqual(project.notes(task, retry), ["build eu", "build us"]);
  },

  async "a retry whose child succeeds need not reach the notification of the child's failure"(projects) {
    const project = await projects.withWorker();
    const notify = ["stepWith", { name: "notify", reversesNothing: true }, [["note", "notify"]]];
    const child = ["call", "script", [step("book", ["once", "full", [["fatal", "full"]]])]];
    const task = await project.submit([["rethrow", [child], [notify]], noting("ship")], { tries_max: 1 });
    await failureOf(task);
    const retry = await task.retry();
    await retry.result();
    assert.deepEqual(project.notes(task, retry), ["notify", "ship"]);
  },

  async "a step that reverses nothing can run between a failure and its next try"(projects) {
    const project = await projects.withWorker();
    const notify = ["stepWith", { name: "notify", reversesNothing: true }, [["note", "notify"]]];
    const task = await project.submit([noting("charge"), ["rethrow", [SHIP], [notify]]]);
    await task.result();
    assert.deepEqual([project.notes(task), await warningsOf(task)], [["charge", "ship", "notify", "ship"], []]);

    const raced = await project.submit([["first", [timed(notify), ["retry", 0]]], noting("ship")]);
    await raced.result();
    assert.deepEqual(project.notes(raced), ["notify", "ship"]);
  },

  async "a retry need not reach such a step inside another step, also in a later attempt"(projects) {
    const project = await projects.withWorker();
    const notify = ["stepWith", { name: "notify", reversesNothing: true }, [["note", "notify"]]];
    const ship = noting("ship", ["once", "ship", [["fatal", "closed"]]]);
    const task = await project.submit([
      step("order", ["rethrow", [ship], [notify]], ["first", [["retry", 0]]], noting("pack")),
    ]);
    await failureOf(task);
    const retry = await task.retry();
    await retry.result();
    assert.deepEqual(project.notes(task, retry), ["ship", "notify", "ship", "pack"]);
  },

  async "a child or a cleanup whose input varies fails the task at once, and the handler cannot catch that"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    for (const how of ["call", "start", "map", "defer"]) {
      const task = await project.submit([
        ["catch", [["refer", how, "time", []]], [noting("fallback")]],
        ["retry", 0],
      ]);
      await assertStopped(task, "child_input_changed");
      assert.deepEqual(project.notes(task), [], how);
      if (how !== "defer") assert.equal((await project.children(task)).length, 1, how);
    }
  },

  async "a failed step can be replaced, unless that would repeat the steps inside it"(projects) {
    const project = await projects.withWorker();
    const replaced = (...inner) => [["first", [step("old", ...inner, ["retry", 0])], [step("new", ...inner)]]];
    await (await project.submit(replaced())).result();
    const task = await project.submit(replaced(noting("charge")));
    await assertStopped(task, "step_not_replayed");
    assert.deepEqual(project.notes(task), ["charge"]);
  },

  async "a step's next try can defer another cleanup before it reaches its recorded steps"(projects) {
    const project = await projects.withWorker();
    const body = [["refer", "defer", "time", []], noting("prepare"), ["first", [["retry", 0]]]];
    const task = await project.submit([step("sandbox", ...body)]);
    await task.result();
    assert.deepEqual(project.notes(task), ["prepare"]);
  },

  async "a step that waits runs once, although its task is parked and gives its slot back"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const body = [["write", "Wait. "], ["call", "script", [["value", 1]]], ["sleep", 10], WAIT, ["write", "Done."]];
    const task = await project.submit([noting("tool", ...body, ["approve", "Sure?", "sure"])]);
    await until("it waits for the event", async () => (await project.record(task)).waiting_for?.includes("event"));
    await project.parked(task);
    await task.notify("go");
    await answer(task, true);
    assert.deepEqual([await textOf(task), project.notes(task)], ["Wait. Done.", ["tool"]]);
  },

  async "a repeatable step that waits runs again"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["stepWith", { name: "tool", repeatable: true }, [["note", "tool"], WAIT]]]);
    await project.parked(task);
    await task.notify("go");
    await task.result();
    assert.deepEqual(project.notes(task), ["tool", "tool"]);
  },

  async "a step's timeout and a cancellation reach a step whose task is parked"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const tool = ["stepWith", { name: "tool", timeoutMs: 1_000, repeatable: true }, [WAIT]];
    const timed = await project.submit([["try", [tool]]]);
    assert.match(await timed.result(), /took longer than/);

    const cancelled = await project.submit([step("tool", ["onStop", [WAIT]])]);
    await project.parked(cancelled);
    await cancelled.cancel();
    await project.noted(cancelled, "stopped cancelled");
  },

  async "text that differs in a replay replaces the stream"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await replayed(project, [GREETING, noting("sign", ["write", "Signed."])]);
    await task.result();
    assert.deepEqual([await textOf(task), project.notes(task)], ["Hello. Signed.", ["sign"]]);
  },

  async "a restarted stream gets the parts of its open waits again, and no message arrives early"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const restarting = ["catch", [step("bad", ["write", "Bad."], step("inner"), ["throw", "no"])], []];
    const waits = [
      "all",
      [["confirm", "Send?"]],
      [streamed(WAIT)],
      [WAIT, restarting, step("good", ["write", "Good."])],
    ];
    const task = await project.submit([["pending"], step("sign"), waits, ["pending"]]);
    await questionOf(task);
    await project.parked(task);
    await task.send("late");
    await task.notify("go");

    await livePart(task, ({ text }) => text === "Good.");
    await project.parked(task);
    const [child] = await project.children(task);
    await project.client.task(child.id).notify("go");
    await answer(task, true);
    const [early, , late] = await task.result();
    assert.deepEqual([early, late, await textOf(task)], [[], ["late"], "Good."]);
    assert.deepEqual(
      (await partsOf(task, "task")).map(({ status }) => status),
      ["pending", "completed"],
    );
    const [[call], [answered]] = [await partsOf(task, "tool_call"), await partsOf(task, "answer")];
    assert.ok(call.seq < answered.seq, "readers get the approval's call before the answer");
  },

  async "a branch that listens for messages lets another branch restart the stream"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const restarting = ["catch", [step("bad", ["write", "Bad."], step("inner"), ["throw", "no"])], []];
    const work = [restarting, step("good", ["write", "Good."])];
    const task = await project.submit([["race", ["stop", [["message"]]], ["work", work]]]);
    await until("it completes", async () => (await task.get()).status === "completed", 15_000);
    assert.equal(await textOf(task), "Good.");
  },

  async "a kept task takes back a failed step's text, although it is parked twice before it writes"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const bad = ["catch", [step("bad", ["write", "Bad."], ["throw", "no"])], []];
    const flaky = ["stepWith", { name: "flaky", retries: 1, backoffMs: LONG_MS }, [["once", "a", [["throw", "no"]]]]];
    const task = await project.submit([noting("tool", bad, flaky, ["write", "Good."])]);
    assert.deepEqual([await textOf(task), project.notes(task)], ["Good.", ["tool"]]);
  },

  async "a streamed child that replaces its text does so in its parent's stream, and no step runs again"(projects) {
    const project = await projects.withWorker();
    const places = {
      handler: (call) => [noting("handler"), call],
      inside: (call) => [noting("inside", call)],
      beside: (call) => [["all", [call], [["gate", "beside"], noting("beside", ["gate", "end"])]]],
    };

    for (const [name, place] of Object.entries(places)) {
      const restart = [
        "first",
        [
          ["gate", `restart-${name}`],
          ["retry", 0],
        ],
      ];
      const task = await project.submit(place(streamed(...SIGNED_GREETING, restart, ["write", "Bye."])));
      await livePart(task, ({ text }) => text === "Hi. ");
      await openGate(project, name);
      await project.noted(task, name);
      await openGate(project, `restart-${name}`);
      const [child] = await project.children(task);
      await project.client.task(child.id).result();
      if (name === "beside") await openGate(project, "end");
      assert.deepEqual([await textOf(task), project.notes(task)], ["Hello. Bye.", [name]]);
    }
  },

  async "a step runs once although its streamed child needs the task's slot"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const child = streamed(["write", "A"], step("a"), ["write", "B"], ["first", [["retry", 0]]]);
    const task = await project.submit([noting("tool", child)]);
    assert.deepEqual([await textOf(task), project.notes(task)], ["AB", ["tool"]]);
  },

  async "a step that waits beside a branch that fails runs again with the same key"(projects) {
    const project = await projects.withWorker();
    const failing = [
      ["receive", "fail"],
      ["first", [["retry", 0]]],
    ];
    const task = await project.submit([["all", [step("tool", ["key"], WAIT)], failing]]);
    await until("the step has its key", () => project.notes(task).length > 0);
    await task.notify("fail");
    await until("the step runs again", () => project.notes(task).length > 1);
    await task.notify("go");
    await task.result();
    assert.equal(new Set(project.notes(task)).size, 1);
  },

  async "a new question is asked only once readers have the text before it"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const question = ["approve", "Send?", "send"];
    const missedMark = await project.submit([
      GREETING,
      [
        "first",
        [
          ["sleep", 1],
          ["retry", 0],
        ],
      ],
      question,
    ]);
    await questionOf(missedMark);
    await answer(missedMark, true);
    await missedMark.result();
    const [[text], [asked]] = [await partsOf(missedMark, "text"), await partsOf(missedMark, "wait")];
    assert.deepEqual([await textOf(missedMark), text.seq < asked.seq], ["Hello. ", true]);

    // A restart of the stream would repeat the step, whose text could then differ again.
    const inStep = await project.submit([step("tool", ...SIGNED_GREETING, ["first", [["retry", 0]]], question)]);
    await until("it ends or asks", async () => (await inStep.get()).error ?? (await inStep.questions())[0]);
    assert.equal((await inStep.get()).error?.type, "replay_diverged");
  },

  async "a step's next try may write other text before its question"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const flaky = ["once", "draft", [["throw", "no"]]];
    const body = [["writeWith", "draft", "time"], noting("save"), flaky, ["approve", "Send?", "send", 1]];
    const task = await project.submit([["stepWith", { name: "tool", retries: 1, backoffMs: 1 }, body]]);
    const [draft] = await task.result();
    assert.deepEqual([await textOf(task), project.notes(task)], [`${draft} `, ["save"]]);
  },

  async "an approval does not cover text that differs from what the person saw"(projects) {
    const project = await projects.withWorker(ONE_SLOT);
    const task = await project.submit([["writeWith", "draft", "time"], ["approve", "Send?", "send"], noting("mail")]);
    await questionOf(task);
    await project.parked(task);
    await answer(task, true);
    await failureOf(task);
    assert.deepEqual([(await task.get()).error.type, project.notes(task)], ["replay_diverged", []]);
  },
};

/** These replace their workers. */
export const HOLD_CASES = {
  async [`${PARKED_RUNS} parked runs meet a deploy that renames a step, and the rollback completes them`](projects) {
    const project = await projects.fresh();
    const reserve = ["stepWith", { name: "reserve", undo: "script" }, [["note", "reserve"]]];
    const tasks = await parkedBeforeDeploy(
      project,
      range(PARKED_RUNS).map(() => [reserve, RENAMED]),
    );

    const deployed = await project.worker(NEW_RELEASE);
    for (const task of tasks) assert.equal((await holdOf(task)).step, "charge");
    const alerts = () => list(project.server, project.owner, "alerts");
    const alert = await until("the alert", async () => (await alerts()).find(({ type }) => type === "held_tasks"));
    assert.match(alert.message, /"script" are held at the step "charge"/);

    await rollBack(project, deployed);
    for (const task of tasks) {
      await task.result();
      const { cleanups } = await project.get(`/tasks/${task.id}/cleanups`);
      assert.deepEqual(project.notes(task), ["reserve", "charge", "after"]);
      assert.deepEqual([(await task.get()).hold, cleanups.map(({ status }) => status)], [undefined, ["skipped"]]);
    }
  },

  async "a retry is held at a renamed step that it has begun anew after an undo"(projects) {
    const project = await projects.fresh();
    const old = await project.worker(ONE_SLOT);
    const packing = (name) => ["stepWith", { name, repeatable: true }, [noting("box"), ["approve", "Go?", "go"]]];
    const task = await project.submit([
      ["stepWith", { name: "reserve", undo: "script" }, []],
      ["byRelease", [packing("pack")], [packing("wrap")]],
      step("ship", ["fatal", "closed"]),
    ]);
    await answer(task, true);
    await failureOf(task);
    const retry = await task.retry();
    await questionOf(retry);
    await project.parked(retry);
    await old.kill("SIGTERM");

    await project.worker(NEW_RELEASE);
    await answer(retry, true);
    assert.deepEqual([(await holdOf(retry)).step, project.notes(retry)], ["pack", ["box"]]);
  },

  async "a changed child input, an added step and other text before a question hold their tasks too"(projects) {
    const project = await projects.fresh();
    const added = ["byRelease", [], [noting("added")]];
    const tasks = await parkedBeforeDeploy(project, [
      [["refer", "call", "release", []]],
      [added, noting("charge")],
      [
        ["writeWith", "draft", "release"],
        ["approve", "Send?", "send", 1],
      ],
    ]);

    const deployed = await project.worker(NEW_RELEASE);
    const holds = await Promise.all(tasks.map(holdOf));
    assert.deepEqual(
      holds.map(({ reason, step }) => [reason, step]),
      ["script", "charge", "send"].map((step) => ["replay_diverged", step]),
    );
    assert.deepEqual(project.notes(...tasks), ["charge"]);

    await rollBack(project, deployed);
    await Promise.all(tasks.map((task) => task.result()));
    assert.deepEqual(project.notes(...tasks).sort(), [...tasks.map(() => "after"), "charge"]);
    assert.equal((await project.children(tasks[0])).length, 1);
  },

  async "a changed race or message holds its task before an effect is repeated or lost"(projects) {
    const project = await projects.fresh();
    const child = ["call", "script", []];
    const outrun = (timer) => ["race", ["slow", [["call", "script", [WAIT]]]], [timer, [["sleep", LONG_MS]]]];
    const tasks = await parkedBeforeDeploy(project, [
      [["byRelease", [timed(noting("charge"))], [timed(noting("charge"), "too late")]]],
      [["byRelease", [timed(child)], [child]]],
      [["byRelease", [timed(["note", "mail"])], [timed(["note", "mail"], "too late")]]],
      [["byRelease", [outrun("early")], [outrun("soon")]]],
      [["byRelease", [["publish", "news", "old"]], [["publish", "news", "new"]]]],
    ]);

    const deployed = await project.worker(NEW_RELEASE);
    const holds = await Promise.all(tasks.map(holdOf));
    assert.deepEqual(
      holds.map(({ step }) => step),
      ["done, late", "done, late", "done, late", "slow, early", "publish to news"],
    );

    await rollBack(project, deployed);
    await Promise.all(tasks.map((task) => task.result()));
    assert.deepEqual(project.notes(tasks[0]), ["charge", "after"]);
    assert.equal((await project.children(tasks[1])).length, 1);
  },

  async "a retry goes no further than a message whose data has changed"(projects) {
    const project = await projects.withWorker({ strict: true });
    // The task publishes in its second attempt, and its retry does so in the first.
    async function retryPublishing(text) {
      const inRetry = [
        ["once", text, [["retry", 0]]],
        ["publish", "news", text],
      ];
      const task = await project.submit([
        [
          "first",
          inRetry,
          [
            ["publish", "news", "old"],
            ["fatal", "no"],
          ],
        ],
      ]);
      await failureOf(task);
      return task.retry();
    }

    await (await retryPublishing("old")).result();
    await assert.rejects((await retryPublishing("new")).result(), /publish to news.* would replace/);
  },

  async "other text before a question inside a finished step or race holds the task"(projects) {
    const project = await projects.fresh();
    const draft = ["writeWith", "draft", "release"];
    const approve = ["approve", "Send?", "send", 1];
    const tasks = await parkedBeforeDeploy(project, [
      [draft, step("ask", step("inner", approve))],
      [draft, ["race", ["answer", [approve]], ["late", [["sleep", 600_000]]]]],
    ]);

    const deployed = await project.worker(NEW_RELEASE);
    const holds = await Promise.all(tasks.map(holdOf));
    assert.deepEqual([holds.map(({ step }) => step), project.notes(...tasks)], [["ask", "answer"], []]);

    await rollBack(project, deployed);
    await Promise.all(tasks.map((task) => task.result()));
  },

  async "a step with another id, or a reworded question, holds a sequential handler before it acts"(projects) {
    const project = await projects.fresh();
    const charge = (id) => [["stepWith", { name: "charge", id }, [["note", "charge"]]]];
    const ask = (prompt) => [["ask", prompt, "yes", 1]];
    const tasks = await parkedBeforeDeploy(project, [
      [["byRelease", charge("1"), charge("order-1")]],
      [["byRelease", ask("Pay?"), ask("Pay now?")], noting("charge")],
    ]);

    await project.worker(NEW_RELEASE);
    await Promise.all(tasks.map(holdOf));
    const { records } = await project.get(`/tasks/${tasks[1].id}/records`);
    assert.deepEqual(project.notes(...tasks), ["charge", "charge"]);
    assert.equal(records.filter(({ kind }) => kind === "question").length, 1);
  },

  async "an answer outlasts a deploy whose code asks another question first"(projects) {
    const project = await projects.fresh();
    const old = await project.worker(ONE_SLOT);
    const task = await project.submit([
      ["byRelease", [], [["approve", "New?", "new"]]],
      ["approve", "Old?", "old"],
    ]);
    await project.parked(task);
    await old.kill("SIGTERM");
    await answer(task, true);

    await project.worker(NEW_RELEASE);
    await until("it asks the new question", async () => (await questionOf(task)).prompt === "New?");
    await project.parked(task);
    await answer(task, true);
    assert.equal((await task.result()).at(-1), true);
  },

  async "a step parks at a reworded question although the old wording has an answer"(projects) {
    const project = await projects.fresh();
    const old = await project.worker(ONE_SLOT);
    const task = await project.submit([step("tool", ["byRelease", [["ask", "Old?"]], [["ask", "New?"]]])]);
    await project.parked(task);
    await old.kill("SIGTERM");
    await answer(task, "old");

    await project.worker(NEW_RELEASE);
    await until("it asks the new question", async () => (await questionOf(task)).prompt === "New?");
    await project.parked(task);
    await answer(task, "new");
    assert.equal(await task.result(), "new");
  },

  async "a question that a deploy has removed is withdrawn although a later step fails"(projects) {
    const project = await projects.fresh();
    const question = ["byRelease", [["approve", "Old?", "old"]], []];
    const failing = step("ship", ["retry", 3_600_000]);
    const [task] = await parkedBeforeDeploy(project, [[["all", [question], [WAIT]], failing]]);
    await project.worker(NEW_RELEASE);
    await until("the question is withdrawn", async () => (await task.questions()).length === 0);
  },

  async "a parallel step with another id holds its task before it runs again"(projects) {
    const project = await projects.fresh();
    const charge = (id) => [["stepWith", { name: "charge", id }, [["note", "charge"]]]];
    const charges = (prefix) => [["all", charge(`${prefix}1`), charge(`${prefix}2`)]];
    const [task] = await parkedBeforeDeploy(project, [[["byRelease", charges(""), charges("order-")]]]);
    await project.worker(NEW_RELEASE);
    await holdOf(task);
    assert.deepEqual(project.notes(task), ["charge", "charge"]);
  },

  async "a rollback does not run a failed step that the other release has replaced"(projects) {
    const project = await projects.fresh();
    const charge = (fault) => noting("charge", ["once", fault[0], [fault]]);
    const old = await project.worker();
    const failed = await project.submit([["byRelease", [charge(["fatal", "no"])], [noting("pay")]], WAIT]);
    await failureOf(failed);
    await old.kill("SIGTERM");

    const deployed = await project.worker({ ...ONE_SLOT, ...NEW_RELEASE });
    const firstTry = charge(["retry", 0]);
    const tried = await project.submit([["byRelease", [firstTry], [["first", [firstTry], [noting("pay")]]]], WAIT]);
    const tasks = [await failed.retry(), tried];
    for (const task of tasks) await parkedAtWait(project, task);
    await deployed.kill("SIGTERM");

    await project.worker();
    for (const task of tasks) await task.notify("go");
    for (const task of tasks) assert.equal((await holdOf(task)).step, "pay");
    assert.deepEqual([project.notes(tasks[0]), project.notes(tried)], [["pay"], ["charge", "pay"]]);
  },

  async "nor does it if the replacement is a race or an open child, or if a map or a retry is involved"(projects) {
    const project = await projects.fresh();
    const firstTry = noting("charge", ["first", [["retry", 0]]]);
    const endless = [["receive", "never"]];
    const old = await project.worker(ONE_SLOT);
    const replaced = (first) => project.submit([["byRelease", [first], [noting("pay")]], WAIT]);
    const failed = await replaced(noting("charge", ["fatal", "no"]));
    const cancelled = await replaced(["map", [endless], 1]);
    await Promise.all([failureOf(failed), project.parked(cancelled)]);
    await cancelled.cancel();
    await old.kill("SIGTERM");

    const deployed = await project.worker({ ...ONE_SLOT, ...NEW_RELEASE });
    const replacedBy = (other) => project.submit([["byRelease", [firstTry], [["first", [firstTry], [other]]]], WAIT]);
    const raced = await replacedBy(timed(noting("pay")));
    const calling = await replacedBy(["all", [["call", "script", endless]], [WAIT]]);
    const [retried, mapped] = [await failed.retry(), await cancelled.retry()];
    for (const task of [raced, calling, retried, mapped]) await parkedAtWait(project, task);
    await retried.cancel();
    await deployed.kill("SIGTERM");

    await project.worker();
    for (const task of [raced, calling, mapped]) await task.notify("go");
    const retriedTwice = await retried.retry();
    await Promise.all([raced, calling, mapped, retriedTwice].map(holdOf));
    const notes = [raced, calling, retriedTwice].map((task) => project.notes(task));
    assert.deepEqual(notes, [["charge", "pay"], ["charge"], []]);
    assert.deepEqual(await project.children(mapped), []);
  },

  async "a renamed step holds a second retry although the first one began at an earlier step"(projects) {
    const project = await projects.fresh();
    const old = await project.worker(ONE_SLOT);
    const task = await project.submit([noting("reserve"), step("order", RENAMED, WAIT)]);
    await parkedAtWait(project, task);
    await task.cancel();
    const retry = await task.retry({ from: "reserve" });
    await parkedAtWait(project, retry);
    await retry.cancel();
    await old.kill("SIGTERM");

    await project.worker(NEW_RELEASE);
    const second = await retry.retry();
    assert.deepEqual([(await holdOf(second)).step, project.notes(second)], ["charge", []]);
  },

  async "a renamed step holds its task although a parallel step needed two tries"(projects) {
    const project = await projects.fresh();
    const flight = ["stepWith", { name: "flight", retries: 1, backoffMs: 300 }, [["once", "a", [["throw", "no"]]]]];
    const [task] = await parkedBeforeDeploy(project, [[["all", [flight], [["pause", 100], RENAMED]]]]);
    await project.worker(NEW_RELEASE);
    assert.deepEqual([(await holdOf(task)).step, project.notes(task)], ["charge", ["charge"]]);
  },

  async "a deploy that raises before the recorded steps holds its tasks, unless the error is fatal"(projects) {
    const project = await projects.fresh();
    const inNewRelease = (instruction) => ["byRelease", [], [instruction]];
    const reserve = ["stepWith", { name: "reserve", undo: "script" }, [["note", "reserve"]]];
    const lookUp = ["stepWith", { name: "look up", reversesNothing: true }, [["note", "look up"]]];
    const [order, query, fatal, late] = await parkedBeforeDeploy(
      project,
      [
        [["write", "Hi. "], reserve, inNewRelease(["throw", "oops"]), noting("charge", ["write", "Paid."])],
        [inNewRelease(["retry", 0]), lookUp],
        [inNewRelease(["fatal", "no"]), noting("charge")],
        [noting("charge"), inNewRelease(["retry", 0])],
      ],
      { tries_max: 2 },
    );

    const deployed = await project.worker(NEW_RELEASE);
    assert.match((await holdOf(order)).message, /oops/);
    await holdOf(query);
    assert.equal((await project.record(order)).tries, 0);
    await failureOf(fatal);
    assert.equal((await failureOf(late)).code, "tries_exhausted");

    await rollBack(project, deployed);
    await Promise.all([order.result(), query.result()]);
    assert.deepEqual([await textOf(order), project.notes(order)], ["Hi. Paid.", ["reserve", "charge", "after"]]);
    assert.deepEqual(project.notes(query), ["look up", "after"]);
  },

  async "a retry that asks its approvals again is held at a renamed step after them, whatever the answer"(projects) {
    const project = await projects.fresh();
    const old = await project.worker(ONE_SLOT);
    const script = [
      ["approve", "Order?", "order"],
      noting("reserve"),
      ["approve", "Charge?", "consent"],
      RENAMED,
      WAIT,
    ];
    const tasks = new Map([
      [true, await project.submit(script)],
      [false, await project.submit(script)],
    ]);
    async function answerBoth(task, value) {
      await answer(task, value);
      await until("it asks again", async () => (await questionOf(task)).prompt === "Charge?");
      await answer(task, value);
    }
    for (const task of tasks.values()) {
      await answerBoth(task, true);
      await until("it has charged", () => project.notes(task).includes("charge"));
      await project.parked(task);
    }
    await old.kill("SIGTERM");

    await project.worker(NEW_RELEASE);
    for (const [value, task] of tasks) {
      await task.cancel();
      const retry = await task.retry();
      await answerBoth(retry, value);
      assert.equal((await holdOf(retry)).step, "charge");
      assert.deepEqual(project.notes(task, retry), ["reserve", "charge"]);
    }
  },

  async "code that does not match leaves nothing behind that the rollback must follow"(projects) {
    const project = await projects.fresh();
    const oldCode = [["all", [step("tool", ["receive", "tool"])], [noting("charge")]]];
    const newCode = [["try", [step("tool", ["write", "Half"], ["throw", "no"])]]];
    const old = await project.worker(ONE_SLOT);
    const caught = await project.submit([["byRelease", oldCode, newCode]]);
    const reworded = await project.submit([
      ["writeWith", "draft", "release"],
      ["approve", "Send?", "send"],
    ]);
    await Promise.all([project.parked(caught), project.parked(reworded)]);
    await old.kill("SIGTERM");
    await Promise.all([caught.notify("tool"), answer(reworded, true)]);

    const deployed = await project.worker(NEW_RELEASE);
    await Promise.all([caught, reworded].map(holdOf));
    await rollBack(project, deployed);
    await until("it ends", async () => (await caught.get()).status === "completed", 15_000);
    await reworded.result();
    assert.deepEqual([project.notes(caught), (await partsOf(reworded, "text"))[0].seq], [["charge"], 1]);
  },

  async "a kept task continues on any of its worker's connections"(projects) {
    const project = await projects.fresh();
    await project.worker({ slots: 200 });
    const tasks = [];
    for (let count = 0; count < 8; count += 1) tasks.push(await project.submit([noting("tool", ["sleep", LONG_MS])]));
    await Promise.all(tasks.map((task) => task.result()));
    assert.equal(project.notes(...tasks).length, tasks.length);
  },

  async "a strict worker fails a task that does not match"(projects) {
    const project = await projects.fresh();
    const [task] = await parkedBeforeDeploy(project, [[RENAMED]]);
    await project.worker({ ...NEW_RELEASE, strict: true });
    await assertStopped(task, "step_not_replayed");
    assert.deepEqual(project.notes(task), ["charge"]);
  },

  async "a step that waits on a worker that dies runs again with the same key"(projects) {
    const project = await projects.fresh();
    const first = await project.worker(ONE_SLOT);
    const task = await project.submit([step("tool", ["key"], WAIT)]);
    await project.parked(task);
    await first.kill();
    await project.worker();
    await task.notify("go");
    await task.result();
    const [key, ...later] = project.notes(task);
    assert.deepEqual(later, [key]);
  },
};
