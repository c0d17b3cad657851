// What steps promise, in every library: a replay is right or stops, tries follow progress, and a retry continues.

import assert from "node:assert/strict";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { openGate } from "./long-running.mjs";
import { answer, failureOf, partsOf, questionOf, textOf } from "./project.mjs";

/** The node's settings. At full size it has its default, which is 8 MiB. */
export const STEP_RESULT_LIMIT = sized(["limits.step_result_bytes_max=2097152"], []);

const APPROVE = ["approve", "Ship it?", "ship"];
const HANG = ["pause", 600_000];
const noting = (name, ...more) => ["step", name, [["note", name], ...more]];
const failsOnce = (name, kind = "throw") => ["once", name, [[kind, `${name} failed`]]];
const statuses = async (task) => (await task.steps()).map(({ name, status, tries }) => `${name} ${status} ${tries}`);

/** Ten steps named `mail`, which overlap, and begin in the opposite order after the first attempt. */
function mails(instruction) {
  const mail = (n) => [
    ["first", [["pause", 30 * n]], [["pause", 30 * (9 - n)]]],
    instruction(n, [
      ["note", `mail ${n}`],
      ["pause", 100],
      ["value", n],
    ]),
  ];
  return ["all", ...Array.from({ length: 10 }, (_, n) => mail(n))];
}

export const STEP_CASES = {
  async "steps of one name that begin in another order get their own results, or the task stops"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const run = async (instruction) => {
      const task = await project.submit([mails(instruction), APPROVE]);
      await project.parked(task);
      await answer(task, true);
      const outcome = await task.result().catch((error) => error);
      assert.equal(new Set(project.notes(task)).size, 10);
      assert.equal(project.notes(task).length, 10);
      return outcome;
    };
    const expected = [[0, 1, 2, 3, 4, 5, 6, 7, 8, 9], true];
    assert.deepEqual(await run((_, script) => ["stepOf", "mail", script]), expected);
    assert.deepEqual(await run((n, script) => ["stepWith", { name: "mail", id: `${n}` }, script]), expected);
    const outcome = await run((_, script) => ["closure", "mail", script]);
    // Only Python can compare the values that closures have captured.
    if (project.language === "python") return assert.deepEqual(outcome, expected);
    assert.equal(outcome.code, "replay_diverged");
    assert.match(outcome.message, /'mail'.*give each step an id/);
  },

  async "sleeps that follow each other keep their places whatever their durations"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const sleep = (first, later) => ["first", [["sleep", first]], [["sleep", later]]];
    const task = await project.submit([
      ["write", "A"],
      sleep(1, 2_300),
      ["write", "B"],
      sleep(2_300, 2_200),
      ["write", "C"],
    ]);
    assert.deepEqual([await textOf(task), (await task.steps()).length], ["ABC", 2]);
  },

  async "a renamed step stops its task, unless it names its former name"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const renamed = (options) => [
      "first",
      [noting("charge")],
      [["stepWith", { name: "pay", ...options }, [["note", "pay"]]]],
    ];
    const [silent, declared] = [
      await project.submit([renamed(), APPROVE]),
      await project.submit([renamed({ formerly: "charge" }), APPROVE]),
    ];
    for (const task of [silent, declared]) {
      await project.parked(task);
      await answer(task, true);
    }
    await declared.result();
    assert.equal((await failureOf(silent)).details.step, "charge");
    assert.deepEqual(project.notes(silent, declared), ["charge", "charge"]);
  },

  async "a result may be large or deep, and one beyond the limit fails its task at once"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const ignored = (name, value) => ["repeat", 1, [noting(name, value)]];
    const task = await project.submit([
      ignored("large", ["large", sized(2_000_000, 7_000_000)]),
      ignored("deep", ["deep", 100]),
      APPROVE,
    ]);
    await project.parked(task);
    await answer(task, true);
    assert.deepEqual([await task.result(), project.notes(task)], [true, ["large", "deep"]]);
    const failed = await project.submit([
      [
        "step",
        "huge",
        [
          ["note", "ran"],
          ["large", sized(2_200_000, 8_500_000)],
        ],
      ],
    ]);
    assert.match((await failureOf(failed)).message, /step 'huge'.*step_result_bytes_max/);
    assert.deepEqual([project.notes(failed), (await project.record(failed)).failed_step], [["ran"], "huge"]);
  },

  async "tries count since the last new step, unless the caller has set them"(projects) {
    const project = await projects.withWorker();
    const script = (prefix) =>
      ["a", "b", "c", "d"].map((name) => [
        "step",
        name,
        [
          ["once", prefix + name, [["retry", 0]]],
          ["value", name],
        ],
      ]);
    assert.deepEqual(await (await project.submit(script("free"))).result(), ["a", "b", "c", "d"]);
    const limited = await project.submit(script("limited"), { tries_max: 3 });
    await failureOf(limited);
    assert.equal((await project.record(limited)).failed_step, "c");
  },

  async "a step has its own retries, backoff and timeout, and coming back later costs no try"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit(
      [
        ["stepWith", { name: "quick", retries: 1, backoffMs: 1 }, [failsOnce("quick"), ["write", "A"]]],
        ["stepWith", { name: "wrote", retries: 1, backoffMs: 1 }, [["write", "B"], failsOnce("wrote")]],
        ["stepWith", { name: "slow", retries: 1, backoffMs: 4_000, timeoutMs: 1_000 }, [["once", "slow", [HANG]]]],
        [
          "step",
          "busy",
          [
            ["once", "busy", [["later", 10]]],
            ["write", "C"],
          ],
        ],
        ["once", "handler", [["later", 10]]],
      ],
      { tries_max: 1 },
    );
    assert.equal(await textOf(task), "ABC");
    assert.deepEqual(
      await statuses(task),
      ["quick", "wrote", "slow", "busy"].map((name) => `${name} completed 2`),
    );
    assert.ok((await project.record(task)).attempt >= 4);

    const dead = await project.submit([
      [
        "stepWith",
        { name: "pay", retries: 2, backoffMs: 1 },
        [
          ["note", "pay"],
          ["throw", "declined"],
        ],
      ],
    ]);
    assert.match((await failureOf(dead)).message, /declined/);
    assert.deepEqual([await statuses(dead), project.notes(dead).length], [["pay failed 3"], 3]);
    assert.equal((await project.record(dead)).failed_step, "pay");
  },

  async "a sleep moves the default deadline, and is refused at once past the caller's"(projects) {
    const project = await projects.withWorker();
    const days = 20 * 86_400_000;
    const task = await project.submit([["sleep", days]]);
    await project.parked(task);
    assert.ok(Date.parse((await project.record(task)).deadline_at) > Date.now() + days);
    const refused = await project.submit([["sleep", days]], { deadline_ms: 600_000 });
    assert.match((await failureOf(refused)).message, /after the deadline/);
    assert.equal((await project.record(refused)).error.details.client_fault, true);
  },

  async "a retry continues at the failed step, with the earlier output and the same idempotency key"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([
      ["write", "Hi. "],
      noting("reserve", ["write", "Reserved. "], ["value", 1]),
      ["call", "script", [["value", 2]]],
      APPROVE,
      ["step", "charge", [["key"], failsOnce("charge", "fatal"), ["write", "Paid."], ["value", 3]]],
    ]);
    await answer(task, true);
    await failureOf(task);
    const retry = await task.retry();
    assert.deepEqual([await retry.result(), await textOf(retry)], [[1, 2, true, 3], "Hi. Reserved. Paid."]);
    const [reserved, key, ...later] = project.notes(task, retry);
    assert.deepEqual(
      [reserved, later, await project.children(retry), await partsOf(retry, "wait")],
      ["reserve", [key], [], []],
    );
  },

  async "after a refund a retry has to say where it begins, and a repeated step has a new key"(projects) {
    const project = await projects.withWorker();
    const script = [
      noting("look"),
      ["step", "charge", [["key"]]],
      ["rethrow", [["step", "ship", [failsOnce("ship", "fatal")]]], [noting("refund")]],
    ];
    const task = await project.submit(script);
    await failureOf(task);
    await assert.rejects(task.retry(), /step 'refund' ran after the failure/);
    const retry = await task.retry({ from: "charge" });
    await retry.result();
    assert.deepEqual((await statuses(retry)).sort(), ["charge completed 1", "look completed 1", "ship completed 1"]);
    const keys = project.notes(task, retry).filter((note) => note.startsWith("key"));
    assert.deepEqual([project.notes(retry).length, new Set(keys).size], [1, 2]);
  },

  async "a parent's retry keeps its completed children and continues the failed one"(projects) {
    const project = await projects.withWorker();
    const child = (name, ...more) => ["call", "script", [noting(name), ...more, ["value", name]]];
    const task = await project.submit([child("a"), child("b", ["step", "last", [failsOnce("last", "fatal")]])]);
    await failureOf(task);
    const retry = await task.retry();
    assert.deepEqual(await retry.result(), ["a", "b"]);
    const children = [...(await project.children(task)), ...(await project.children(retry))];
    assert.deepEqual([children.length, project.notes(...children)], [3, ["a", "b"]]);
  },

  async "a parent's retry continues a child that the handler had cancelled"(projects) {
    const project = await projects.withWorker();
    const child = ["call", "script", [noting("paid"), ["once", "child", [["note", "hangs"], HANG]], ["value", 1]]];
    // A retry reopens the calls of a race that failed, but keeps those of an inner race as withdrawn.
    const inner = ["inner", [["race", ["call", [child]], ["never", [["receive", "never"]]]]]];
    const failing = [
      "failing",
      [
        [
          "once",
          "stop",
          [
            ["gate", "cancelled-child"],
            ["fatal", "no"],
          ],
        ],
        ["receive", "no"],
      ],
    ];
    const task = await project.submit([["race", inner, failing]]);
    const cancelled = await until("the child exists", async () => (await project.children(task))[0]);
    await project.noted(cancelled, "hangs");
    await openGate(project, "cancelled-child");
    await failureOf(task);

    const retry = await task.retry();
    assert.deepEqual(await retry.result(), ["inner", ["call", 1]]);
    const [continued] = await project.children(retry);
    assert.deepEqual([continued.retry_of, project.notes(continued)], [cancelled.id, []]);
  },

  async "a retry finds the children that its parent had not recorded yet"(projects) {
    const project = await projects.withWorker();
    const scripts = ["a", "b", "c"].map((name) => [noting(name), ["value", name]]);
    const each = [["once", "stop", [["note", "stops"], HANG]]];
    const task = await project.submit([["map", scripts, 1, each]]);
    await project.noted(task, "stops");
    const completed = async () => (await project.children(task)).filter(({ status }) => status === "completed");
    await until("the second child has completed", async () => (await completed()).length === 2);
    await task.cancel();
    const retry = await task.retry();
    assert.deepEqual(await retry.result(), ["a", "b", "c"]);
    const children = [...(await project.children(task)), ...(await project.children(retry))];
    assert.deepEqual([children.length, project.notes(...children)], [3, ["a", "b", "c"]]);
  },

  async "a cancelled task's retry asks for its approvals again, and a turn's retry is a new branch"(projects) {
    const project = await projects.withWorker();
    const turn = await project.submit(
      [noting("look"), APPROVE, ["once", "hang", [["note", "hangs"], HANG]], ["write", "Done"]],
      { conversation: "chat" },
    );
    await answer(turn, true);
    await project.noted(turn, "hangs");
    await turn.cancel();
    const retry = await turn.retry();
    await answer(retry, false);
    assert.deepEqual([await retry.result(), project.notes(retry)], [false, []]);
    const history = await project.client.conversation("chat").history();
    assert.deepEqual(
      Array.from(history, ({ text }) => text),
      ["hello", "Done"],
    );
  },

  async "a branch goes on when its own wait ends"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit([
      [
        "all",
        [APPROVE, noting("shipped")],
        [["sleep", 2_200], noting("slept")],
        [["call", "script", [["value", 1]]], noting("called")],
        [["ask", "Last?"]],
      ],
    ]);
    await project.noted(task, "called");
    await project.noted(task, "slept");
    await task.answer("ship", true);
    await project.noted(task, "shipped");
    await answer(task, "yes");
    assert.deepEqual([await task.result(), project.notes(task).length], [[true, null, 1, "yes"], 3]);
  },

  async "a race withdraws what has lost, and a replay has the same winner"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const child = ["call", "script", [["sleep", 600_000]]];
    const task = await project.submit([
      [
        "race",
        ["answer", [["ask", "Which?"]]],
        ["child", [child]],
        ["unanswered", [["ask", "Never?"]]],
        ["timeout", [["sleep", 600_000]]],
      ],
      APPROVE,
    ]);
    await until("the child sleeps", async () => (await project.children(task))[0]?.waiting_for?.length > 0);
    await task.answer((await task.questions()).find(({ prompt }) => prompt === "Which?").id, "this");
    await until(
      "only the approval is open",
      async () => (await task.questions()).map(({ id }) => id).join() === "ship",
    );
    await until("the child is cancelled", async () => (await project.children(task))[0].status === "cancelled");
    await project.parked(task);
    await task.answer("ship", true);
    assert.deepEqual(await task.result(), [["answer", "this"], true]);
  },

  async "a question that has lost its race in two tries is asked anew in the third"(projects) {
    const project = await projects.withWorker();
    const failing = [
      ["pause", 300],
      ["once", "first", [["retry", 0]]],
      ["once", "second", [["retry", 0]]],
      ["note", "third"],
      ["sleep", 600_000],
    ];
    const task = await project.submit([["race", ["failing", failing], ["asking", [APPROVE]]]]);
    await project.noted(task, "third");
    const open = await until("it is asked", async () =>
      (await task.questions()).find(({ prompt }) => prompt === "Ship it?"),
    );
    await task.answer(open.id, true);
    assert.deepEqual(await task.result(), ["asking", true]);
  },

  async "a call that lost its race while its child was being created gets a new child in the next try"(projects) {
    const project = await projects.withWorker();
    const failsAtOnce = [
      ["pause", 1],
      ["retry", 0],
    ];
    const other = ["first", failsAtOnce, [["sleep", 600_000]]];
    const race = [
      "race",
      ["other", [other]],
      [
        "child",
        [
          [
            "call",
            "script",
            [
              ["pause", 100],
              ["value", 7],
            ],
          ],
        ],
      ],
    ];
    // The attempt outlasts the creation.
    const task = await project.submit([["rethrow", [race], [["pause", 500]]]]);
    assert.deepEqual(await task.result(), ["child", 7]);
  },

  async "a step that fails beside another loses none of what it wrote before its own branches"(projects) {
    const project = await projects.withWorker();
    const slow = [
      "step",
      "slow",
      [
        ["pause", 300],
        ["write", "B"],
      ],
    ];
    const outer = [
      "step",
      "outer",
      [
        ["write", "A"],
        ["all", [slow], [["step", "failing", [failsOnce("failing")]]]],
      ],
    ];
    const task = await project.submit([["all", [outer], [["step", "other", [["pause", 600]]]]]]);
    assert.deepEqual([...(await textOf(task))].sort(), ["A", "B"]);
  },

  async "a map yields results and errors as they end, within its limit, and once in a replay"(projects) {
    const project = await projects.fresh();
    await project.worker({ slots: 3 });
    const scripts = [[APPROVE], [["fatal", "no"]], [["write", "text"]], ...[3, 4, 5].map((n) => [["value", n]])];
    const task = await project.submit([
      ["map", scripts, 2, [["write", "."], noting("got")]],
      ["sleep", 2_200],
    ]);
    await project.noted(task, "got", { times: 5 });
    assert.equal((await questionOf(task)).prompt, "Ship it?");
    await answer(task, true);
    assert.deepEqual([await task.result(), await textOf(task)], [[true, "no", "text", 3, 4, 5], "......"]);
    const children = await project.children(task);
    const openAt = (time) =>
      children.filter(({ created_at, completed_at }) => created_at <= time && time < completed_at);
    assert.deepEqual([children.length, project.notes(task).length], [6, 6]);
    assert.ok(children.every(({ created_at }) => openAt(created_at).length <= 2));
  },

  async "steps are seen with their errors, and a handler's log is kept once, for the worker's owner"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    const task = await project.submit([
      ["log", "begins"],
      [
        "step",
        "look",
        [
          ["log", "looks"],
          ["value", { n: 1 }],
        ],
      ],
      APPROVE,
      ["step", "pay", [["fatal", "declined"]]],
    ]);
    await project.parked(task);
    await answer(task, true);
    await failureOf(task);
    assert.deepEqual(await statuses(task), ["look completed 1", "ship completed 1", "pay failed 1"]);
    assert.match((await task.steps())[2].error_reason, /declined/);
    const key = project.env.MUSTER_KEY;
    assert.deepEqual((await project.get(`/tasks/${task.id}/steps/1`, key)).result, { n: 1 });
    const lines = (await project.get(`/tasks/${task.id}/logs`, key)).map(({ level, step, message }) => [
      level,
      step,
      message,
    ]);
    assert.deepEqual(lines, [
      ["warning", null, "begins"],
      ["warning", "look", "looks"],
    ]);
  },
};

/** These need a worker's options, or a library's client. */
export const STEP_WORKER_CASES = {
  async "a task stays with its version, and goes on where that is continued"(projects) {
    const project = await projects.fresh();
    const first = await project.worker({ version: 1, slots: 1 });
    const task = await project.submit([noting("charge"), APPROVE]);
    await project.parked(task);
    await first.kill("SIGTERM");
    await project.worker({ version: 2 });
    await answer(task, true);
    const other = await project.submit([noting("other")]);
    await other.result();
    const { status, version } = await project.record(task);
    assert.deepEqual([status, version], ["pending", 1]);
    await project.worker({ version: 3, continues: [1] });
    assert.deepEqual([await task.result(), project.notes(task)], [true, ["charge"]]);
  },

  async "an attempt that takes too long names its step, and the library's client retries it"(projects) {
    const project = await projects.fresh();
    await project.worker({ timeoutMs: 2_000 });
    const task = await project.submit(
      [
        noting("look"),
        [
          "step",
          "slow",
          [
            ["once", "slow", [HANG]],
            ["value", 1],
          ],
        ],
      ],
      { tries_max: 1 },
    );
    assert.match((await failureOf(task)).message, /took longer than/);
    assert.equal((await project.record(task)).failed_step, "slow");
    const [, failed, , result, steps] = await project.caller([
      ["task", task.id],
      ["steps"],
      ["retry"],
      ["result"],
      ["steps"],
    ]);
    assert.deepEqual(
      [failed, result, steps],
      [["look completed", "slow failed"], 1, ["look completed", "slow completed"]],
    );
  },
};
