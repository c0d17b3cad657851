// A worker is killed at each of its requests in turn, one run for each.

import assert from "node:assert/strict";
import { random } from "../../chaos/scenario.mjs";
import { Proxy } from "../../harness/proxy.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import { afterSteps, compareWithUndisturbed } from "./made-up.mjs";
import { partsOf, textOf } from "./project.mjs";

/** Below full size, only some of the requests get a kill. */
const STRIDE = sized(5, 1);
const research = (topic) => ["call", "research", [["value", topic]]];
const APPROVE = ["approve", "Refund 40 EUR?", "refund"];
const PAY = [
  "step",
  "pay",
  [
    ["note", "paid"],
    ["part", { type: "data", name: "receipt", data: 40 }],
  ],
];
const REST = [PAY, ["write", "Your "], ["pause", 10], ["write", "refund."]];

/** Reads a task as a page does, and approves. Returns the text that it ends with. */
async function readAndApprove(task) {
  let parts = [];
  for await (const part of task.parts()) {
    parts = part.type === "restart" ? parts.filter(({ seq }) => seq <= part.keep_seq) : [...parts, part];
    if (part.type === "wait") await task.answer("refund", true);
  }
  return parts.map(({ text }) => text ?? "").join("");
}

async function killAtEveryRequest(projects, script, output, children) {
  const project = await projects.fresh();
  const proxy = await Proxy.before(project.server);
  project.t.after(() => proxy.end());
  const start = () => project.worker({ env: { MUSTER_URL: proxy.url } });
  // This one is not under test, and Rust's is the cheapest to start.
  await project.worker({ capability: "research", language: "rust" });
  let worker = await start();
  for (let point = 1; ; point += STRIDE) {
    let requests = 0;
    const reached = new Promise((resolve) => {
      proxy.passes = () => (requests += 1) < point || resolve("reached");
    });
    const task = await project.submit([["history"], ["write", "Wait. "], ...script, ...REST]);
    const read = readAndApprove(task);
    if ((await Promise.race([reached, read])) !== "reached") return assert.ok(point > 8, `only ${point} points`);
    await worker.kill();
    proxy.passes = () => true;
    const [{ parts: kept }] = await project.get(`/tasks/${task.id}/history`);
    const isUncommitted = project.notes(task).length === 1 && !kept.some(({ name }) => name === "receipt");
    worker = await start();

    const seen = {
      texts: [await read, await textOf(task)],
      output: (await task.result()).slice(1).flat(),
      children: (await project.children(task)).length,
      asked: (await partsOf(task, "wait")).length,
    };
    assert.deepEqual(
      seen,
      { texts: ["Wait. Your refund.", "Wait. Your refund."], output, children, asked: 1 },
      `at request ${point}`,
    );
    await project.noted(task, "paid");
    assert.ok(project.notes(task).length <= (isUncommitted ? 2 : 1), `paid again at request ${point}`);
  }
}

export const KILL_CASES = {
  async "made-up handlers that are killed and retried end as undisturbed ones do, and repeat no recorded step"(
    projects,
  ) {
    const project = await projects.fresh();
    const first = Number(process.env.TEST_SEED ?? 1);
    const { below } = random(first);
    let worker = await project.worker({ slots: 30 });
    const seen = await compareWithUndisturbed(
      project,
      // The first five seeds have every kind of operation.
      Array.from({ length: sized(5, 16) }, (_, n) => first + n),
      async (noteRecorded, kills) => {
        await afterSteps(worker, 3 + below(20));
        await worker.kill();
        await noteRecorded();
        worker = await project.worker({ slots: [4, 30][kills % 2] });
        return kills < sized(3, 8);
      },
    );
    project.t.diagnostic(JSON.stringify(seen));
  },
  async "a worker killed just after it has created a child creates no second one for another input"(projects) {
    for (const how of ["call", "map", "start"]) {
      const project = await projects.fresh();
      const proxy = await Proxy.before(project.server);
      project.t.after(() => proxy.end());
      const worker = await project.worker({ env: { MUSTER_URL: proxy.url } });
      // Nothing passes after the request's body.
      let hasRequested = false;
      proxy.passes = (data) => {
        const isTooLate = hasRequested;
        hasRequested ||= data.includes('"children":');
        return !isTooLate;
      };

      const task = await project.submit([["refer", how, "time", []]]);
      await until("the child exists", async () => (await project.children(task)).length > 0);
      await worker.kill();
      await project.worker();
      const { hold } = await until("the task is held or has ended", async () => {
        const view = await task.get();
        return (view.hold || view.completed_at) && view;
      });
      assert.equal((await project.children(task)).length, 1, how);
      assert.match(hold.message, /input/, how);
    }
  },
  "a worker killed at any request repeats no child, approval or stored step": (projects) =>
    killAtEveryRequest(projects, [research("a"), APPROVE], ["a", true], 1),
  "a worker killed at any request repeats none of three children and an approval that it awaits together": (
    projects,
  ) => {
    return killAtEveryRequest(
      projects,
      [["all", [research("a")], [research("b")], [research("c")], [APPROVE]]],
      ["a", "b", "c", true],
      3,
    );
  },
};
