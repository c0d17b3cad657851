// A draining worker finishes its running steps, starts no others, and exits once its handlers have unwound.

import assert from "node:assert/strict";
import { Proxy } from "../../harness/proxy.mjs";
import { until } from "../../harness/server.mjs";
import { sized } from "../../harness/size.mjs";
import {
  BEGAN,
  begin,
  beginDrain,
  HANG,
  NEVER_MS,
  notesOn,
  openGate,
  probedWorker,
  probesShow,
  step,
} from "./long-running.mjs";
import { textOf } from "./project.mjs";

/** Each round replaces all three workers, one after another. */
const ROUNDS = sized(1, 20);
const STEP_NAMES = Array.from({ length: 8 }, (_, n) => `step${n}`);
const SLOTS = 2;

const noting = (name, ...script) => step(name, ["note", name], ...script);

/** Keeps `count` tasks open. The returned function stops that, and gives all tasks once they have completed. */
function keepBusy(project, count) {
  const script = STEP_NAMES.map((name) => noting(name, ["pause", 500], ["write", name]));
  const tasks = [];
  let isOver = false;
  project.t.after(() => (isOver = true));
  async function submitInTurn() {
    while (!isOver) {
      const task = await project.submit(script);
      tasks.push(task);
      await task.result();
    }
  }
  const loops = Promise.allSettled(Array.from({ length: count }, submitInTurn));
  return async () => {
    isOver = true;
    for (const { reason } of await loops) assert.ifError(reason);
    return tasks;
  };
}

/** Waits until the worker begins a step that several others follow. */
function midTask(worker) {
  const seen = worker.lines.length;
  const isEarly = ({ note }) => STEP_NAMES.slice(0, -2).includes(note);
  return until("the worker begins a step", () => worker.lines.slice(seen).some(isEarly));
}

export const DEPLOY_CASES = {
  async "a draining worker finishes running steps, and hands each task over before its next step"(projects) {
    const project = await projects.fresh();
    const old = await probedWorker(project, { drainMs: NEVER_MS });
    const [gate, next] = [["gate", "drain"], noting("next")];
    // Each row has a script, and what the old worker and its successor note. A note "began" is left out of those.
    const rows = {
      sequence: [[["onStop", [noting("a", BEGAN, gate), next]]], ["a", "stopped shutdown"], ["next", "stopped none"]],
      nested: [[noting("outer", BEGAN, gate, noting("inner")), next], ["outer", "inner"], ["next"]],
      parallel: [
        [["all", [step("a", BEGAN, gate), next], [step("b", BEGAN, ["gate", "slower"], ["note", "b"])]]],
        ["b"],
        ["next"],
      ],
      catching: [[["try", [noting("a", BEGAN, gate), next]], noting("last")], ["a"], ["next", "last"]],
      waiting: [[noting("a", BEGAN, gate), ["receive", "go"], next], ["a"], ["next"]],
      ending: [[noting("a", BEGAN, gate), ["note", "end"]], ["a", "end"], []],
    };
    const tasks = {};
    for (const [name, [script]] of Object.entries(rows)) tasks[name] = await begin(project, script);
    await project.noted(tasks.parallel, "began", { times: 2 });
    await beginDrain(old);
    await openGate(project, "drain");
    const successor = await project.worker();
    // One slow step must not delay the handover of other tasks.
    await tasks.sequence.result();
    await openGate(project, "slower");
    await old.succeeds();
    await tasks.waiting.notify("go", 1);
    for (const task of Object.values(tasks)) await task.result();
    await successor.kill();
    for (const [name, [, before, after]] of Object.entries(rows)) {
      const task = tasks[name];
      assert.deepEqual(
        [name, notesOn(old, task).filter((note) => note !== "began"), notesOn(successor, task)],
        [name, before, after],
      );
      assert.equal((await project.record(task)).tries, 0, name);
    }
  },

  async "at the end of MUSTER_DRAIN_SECONDS, handlers are stopped and may unwind before the worker exits"(projects) {
    const project = await projects.fresh();
    const worker = await probedWorker(project, { drainMs: NEVER_MS, env: { MUSTER_DRAIN_SECONDS: "0" } });
    const slow = await begin(project, [["slowUnwind", [["onStop", [step("long", BEGAN, HANG)]]], "exit"]]);
    const threaded = await begin(project, [["threadStep", "tool"]]);
    worker.kill("SIGTERM");
    await project.noted(slow, "unwinding");
    await probesShow(worker, { ready: 503, live: 200 });
    await openGate(project, "exit");
    await worker.succeeds();
    assert.deepEqual(project.notes(slow), ["began", "stopped shutdown", "unwinding", "unwound"]);
    assert.deepEqual(project.notes(threaded), ["began", "thread stopped shutdown"]);
    for (const task of [slow, threaded]) {
      const { status, tries } = await project.record(task);
      assert.deepEqual([status, tries], ["pending", 0]);
    }
  },

  async "an idle worker exits without waiting for its drain time, even if its node does not answer"(projects) {
    const project = await projects.fresh();
    const proxy = await Proxy.before(project.server);
    project.t.after(() => proxy.end());
    const worker = await project.worker({ drainMs: NEVER_MS, env: { MUSTER_URL: proxy.url } });
    proxy.passes = () => false;
    worker.kill("SIGTERM");
    await until("the worker has exited", () => worker.code !== undefined);
    await worker.succeeds();
  },

  async "rolling restarts of three workers under load repeat no step"(projects) {
    const project = await projects.fresh();
    const start = () => project.worker({ slots: SLOTS, drainMs: NEVER_MS });
    const workers = await Promise.all([start(), start(), start()]);
    const finishLoad = keepBusy(project, workers.length * SLOTS);
    for (let restart = 0; restart < ROUNDS * 3; restart += 1) {
      const old = workers.shift();
      await midTask(old);
      old.kill("SIGTERM");
      workers.push(await start());
      await old.succeeds();
    }
    const tasks = await finishLoad();
    await Promise.all(workers.map((worker) => worker.kill()));
    let handovers = 0;
    for (const task of tasks) {
      const { attempt, tries } = await project.record(task);
      assert.deepEqual(
        [project.notes(task).toSorted(), await textOf(task), tries],
        [STEP_NAMES, STEP_NAMES.join(""), 0],
      );
      handovers += attempt - 1;
    }
    project.t.diagnostic(JSON.stringify({ rounds: ROUNDS, steps: tasks.length * STEP_NAMES.length, handovers }));
    assert.ok(handovers >= ROUNDS, `only ${handovers} tasks were handed over`);
  },
};
