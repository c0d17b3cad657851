// What every library counts, and how it waits for rates and budgets.

import assert from "node:assert/strict";
import { Client } from "muster-agents/client";
import { Line } from "../../harness/queues.mjs";
import { until } from "../../harness/server.mjs";
import { answer, failureOf, questionOf } from "./project.mjs";

const paid = (name, cost, ...more) => ["step", name, [["note", name], ["use", { cost }], ...more]];
const HOUR = { every_ms: 3_600_000 };

export const USAGE_CASES = {
  async "each real execution is counted once, whatever replays and retries pass through"(projects) {
    const project = await projects.fresh();
    await project.worker({ slots: 1 });
    const task = await project.submit([
      ["use", { before: 1 }],
      [
        "stepWith",
        { name: "flaky", retries: 1, backoffMs: 1 },
        [
          ["use", { cost: 0.1 }],
          ["once", "a", [["throw", "no"]]],
        ],
      ],
      ["use", { after: 1 }],
      ["once", "b", [["retry", 1]]],
      ["approve", "Go?", "go"],
      ["use", { after: 1 }],
      ["once", "c", [["fatal", "no"]]],
      ["call", "script", [paid("child", "0.05")]],
    ]);
    await questionOf(task);
    await project.parked(task);
    await answer(task, true);
    await failureOf(task);
    // The code outside steps has run in three attempts.
    const own = { after: "4", before: "3", cost: "0.2" };
    assert.deepEqual(await task.usage(), { own, tree: own, steps: { flaky: { cost: "0.2" } }, budget: null });
    const retry = await task.retry();
    await retry.result();
    const { own: again, tree } = await retry.usage();
    const { attempt: attempts } = await retry.get();
    assert.deepEqual([again, tree.cost], [{ after: `${2 * attempts}`, before: `${attempts}` }, "0.05"]);
    const amounts = { after: `${4 + 2 * attempts}`, before: `${3 + attempts}`, cost: "0.25" };
    const sums = [{ at: null, value: "script", amounts }];
    if (project.language !== "hosted")
      assert.deepEqual(await project.caller([["usage", { per: "capability" }], ["task", retry.id], ["treeUsage"]]), [
        sums,
        null,
        tree,
      ]);
  },

  async "the totals keep the usage of a deleted task"(projects) {
    const project = await projects.fresh();
    if (project.language === "hosted") return;
    await project.worker();
    const task = await project.submit([["use", { cost: 1 }]]);
    await task.result();
    await project.server.ok("DELETE", `/api/v1/tasks/${task.id}`, { key: project.env.MUSTER_CLIENT_KEY });

    const { lines, err } = await project.startCaller([["usage", {}]]).succeeds();
    const [total] = lines.find((line) => "result" in line).result;
    assert.deepEqual(total.amounts, { cost: "1" });
    assert.doesNotMatch(err, /may be too low/);
  },

  async "a step that contains others is counted at each try, and does not pay again after a wait for its budget"(
    projects,
  ) {
    const project = await projects.withWorker();
    const inner = ["step", "inner", [["note", "inner"]]];
    const ask = [inner, ["acquire", { requests: 1 }], ["use", { cost: 1 }], ["once", "a", [["throw", "no"]]]];
    const tried = await project.submit([["stepWith", { name: "ask", retries: 1, backoffMs: 1 }, ask]]);
    await tried.result();
    assert.deepEqual((await tried.usage()).own, { cost: "2", requests: "2" });
    const task = await project.submit([paid("outer", 1, inner)], { budget: { cost: 1 }, if_spent: "ask" });
    await answer(task, true);
    await task.result();
    assert.deepEqual(project.notes(task), ["outer", "inner"]);
  },

  async "a long wait for a rate parks the task, and repeats no request"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    await project.client.rule("rate", { use: { requests: 1 }, every_ms: 3_000 });
    const request = (name) => [
      ["acquire", { requests: 1 }],
      ["note", name],
    ];
    const task = await project.submit([
      ["step", "a", [...request("a"), ...request("b")]],
      ["step", "c", request("c")],
    ]);
    await task.result();
    assert.ok((await task.get()).attempt > 1);
    assert.deepEqual([project.notes(task), (await task.usage()).own], [["a", "b", "c"], { requests: "3" }]);
  },

  async "code that a replay would repeat does not acquire again because it waits for a rate"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    await project.client.rule("rate", { use: { requests: 1 }, every_ms: 2_500 });
    const twice = [
      ["acquire", { requests: 1 }],
      ["step", "between", []],
      ["acquire", { requests: 1 }],
    ];
    for (const script of [twice, [["stepWith", { name: "tool", repeatable: true }, twice]]]) {
      const task = await project.submit(script);
      await until("it ends", async () => (await task.get()).status === "completed", 20_000);
      assert.deepEqual((await task.usage()).own, { requests: "2" });
    }
  },

  async "a step whose earlier work is in an inner step does not time out while it waits for a rate"(projects) {
    const project = await projects.withWorker({ slots: 1 });
    await project.client.rule("rate", { use: { requests: 1 }, every_ms: 5_000 });
    const acquire = ["acquire", { requests: 1 }];
    const inner = ["step", "inner", [["note", "inner"]]];
    const task = await project.submit([
      ["step", "first", [acquire]],
      ["stepWith", { name: "second", retries: 0, timeoutMs: 4_000 }, [inner, acquire]],
    ]);
    await task.result();
    assert.deepEqual(project.notes(task), ["inner"]);
  },

  async "a budget that asks stops a tree, and a yes continues it without repeating a step"(projects) {
    const project = await projects.withWorker();
    const child = (name) => ["call", "script", [paid(`${name}1`, 1), paid(`${name}2`, 1), paid(`${name}3`, 1)]];
    const script = [["all", [child("a")], [child("b")]], paid("last", 1), ["value", "done"]];
    const task = await project.submit(script, { budget: { cost: 4 }, if_spent: "ask" });
    const { prompt, to } = await questionOf(task);
    assert.deepEqual([prompt, to], ["This has reached its budget (cost 4). Go on?", "owner"]);
    const rests = ({ status }) => status !== "in_progress";
    await until("the children rest", async () => (await project.children(task)).every(rests));
    assert.ok(["4", "5"].includes((await task.usage()).tree.cost));
    await answer(task, true);
    assert.equal((await task.result()).at(-1), "done");
    const children = await project.children(task);
    assert.deepEqual(project.notes(task, ...children).sort(), ["a1", "a2", "a3", "b1", "b2", "b3", "last"]);
    const { tree, budget } = await task.usage();
    assert.deepEqual([tree, budget], [{ cost: "7" }, { cost: "8" }]);
  },

  async "a price that does not fit the budget parks its task until a yes, or fails it"(projects) {
    const project = await projects.withWorker();
    await project.fund("10");
    const seller = await Line.open(project.server, await project.server.agent());
    try {
      seller.on("/task.assigned", (claim) => seller.say("complete", claim, { output: "sold" }));
      await seller.push("work.ready", { slots: 1 });
      const [buy, order] = ["buy", "order"].map((name) => [name, seller.agent.id, "2"]);
      const task = await project.submit([buy, paid("a", 1), buy, order], { budget: { "@paid": 2 }, if_spent: "ask" });
      for (const total of ["2", "4"]) {
        await until(
          "it is parked",
          async () => (await project.record(task)).waiting_for?.join() === "input,time,budget",
        );
        assert.deepEqual((await task.usage()).tree, { "@paid": total, cost: "1" });
        await answer(task, true);
      }
      assert.deepEqual([await task.result(), project.notes(task)], [["sold", "sold"], ["a"]]);
      assert.equal((await task.usage()).tree["@paid"], "6");
      for (const purchase of [buy, order]) {
        const failing = await project.submit([["try", [purchase]]], { budget: { "@paid": 1 } });
        assert.equal((await failureOf(failing)).code, "budget_spent");
      }
    } finally {
      seller.close();
    }
  },

  async "a budget that waits goes on when it is raised"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([paid("a", 1), paid("b", 1)], { budget: { cost: 1 }, if_spent: "wait" });
    await until("it is parked", async () => (await project.record(task)).waiting_for?.includes("time"));
    if (project.language === "hosted") await task.setBudget({ cost: 2 });
    else
      await project.caller([
        ["task", task.id],
        ["setBudget", { cost: 2 }],
      ]);
    await task.result();
    assert.deepEqual([project.notes(task), (await task.usage()).budget], [["a", "b"], { cost: "2" }]);
  },

  async "a spent budget fails a task even if its handler catches errors, and its end user is told"(projects) {
    const project = await projects.withWorker();
    const task = await project.submit([paid("a", 1), ["try", [paid("b", 1)]]], { budget: { cost: 1 } });
    assert.deepEqual([(await failureOf(task)).code, project.notes(task)], ["budget_spent", ["a"]]);
    const parent = await project.submit(
      [
        ["call", "script", [paid("a", 5)]],
        ["step", "mail", []],
      ],
      { budget: { cost: 1 } },
    );
    assert.equal((await failureOf(parent)).code, "budget_spent");

    await project.client.rule("daily", { per: "user", use: { cost: 1 }, every: "day", then: "fail" });
    const page = new Client({
      url: project.server.url,
      key: await project.client.userToken("u", { targets: ["script"] }),
    });
    const told = async (options) =>
      (await failureOf(await page.submit("script", "Hi", { conversation: "c", options }))).message;
    assert.equal(await told([["sorry", "No such order."]]), "No such order.");
    assert.equal(await told([paid("a", 1), paid("b", 1)]), "The spending limit has been reached.");
    assert.equal(await told([["value", 1]]), "The spending limit has been reached.");
  },

  async "a handler can post, set the title and complete after its budget is spent, but begins no step"(projects) {
    const project = await projects.withWorker();
    const deliver = [paid("a", 1), ["post", "Report", []], ["setTitle", "Findings"], ["value", "done"]];
    const options = { conversation: "spent", user: "spender", budget: { cost: 1 } };
    assert.equal(await (await project.submit(deliver, options)).result(), "done");
    const task = await project.submit([...deliver, paid("b", 1)], { ...options, conversation: "overspent" });
    assert.deepEqual([(await failureOf(task)).code, project.notes(task)], ["budget_spent", ["a"]]);
    await until("both posted turns complete", async () => {
      const turns = await project.client.tasks({ user: "spender" });
      return turns.filter(({ is_instruction, status }) => is_instruction && status === "completed").length === 2;
    });
  },

  async "a rule's budget holds a task between two steps until it is raised"(projects) {
    const project = await projects.withWorker();
    await project.client.rule("cap", { use: { cost: 1 }, ...HOUR, then: "wait" });
    const task = await project.submit([paid("a", 1), paid("b", 1)]);
    await until("it is held", async () => (await project.record(task)).held_by === "cap");
    assert.deepEqual(project.notes(task), ["a"]);
    await project.client.rule("cap", { use: { cost: 2 }, ...HOUR, then: "wait" });
    await task.result();
    assert.deepEqual(project.notes(task), ["a", "b"]);
  },
};
