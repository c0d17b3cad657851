// `muster-agents check` in Python and TypeScript.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { describe, test } from "node:test";
import { NODE } from "../harness/javascript.mjs";
import { inRepository } from "../harness/manual.mjs";
import { until } from "../harness/server.mjs";
import { approve, CHECK_CASES, CHECKPOINT, CHECKPOINT_CASES, OUTSIDE_RAN, STEP_RAN, step } from "./lib/check-cases.mjs";
import { onNode, PYTHON } from "./lib/project.mjs";

const LANGUAGES = {
  python: {
    command: [PYTHON, "-m", "muster_agents", "check"],
    program: inRepository("tests/libraries/programs/program.py"),
    file: "worker.py",
    head: "import asyncio\nfrom muster_agents import Worker\nworker = Worker()\nprint('loading')\n",
    endings: {
      hangs: "worker.task('script', version=2, continues=[1])(lambda task: __import__('time').sleep(600))",
      otherVersion:
        "worker.task('script', version=2)(print)\nif __name__ == '__main__':\n  asyncio.run(worker.serve())",
      several: `async def main():
  other = Worker()
  worker.task('other')(print)
  other.task('script', version=1)(lambda task: None)
  await asyncio.gather(worker.serve(), other.serve())
asyncio.run(main())`,
      cannotRead: `from muster_agents import NotFound
@worker.task('script', version=1)
def script(task):
  raise NotFound('No such task', 'not_found')`,
      raises: "worker.task('script', version=1)(lambda task: misspelt)",
      exits: "raise SystemExit(0)",
    },
  },
  typescript: {
    command: [...NODE, inRepository("sdk/typescript/dist/cli.js"), "check"],
    program: inRepository("tests/libraries/programs/program.mjs"),
    file: "worker.ts",
    head: "import { Worker } from 'muster-agents';\nconst worker: Worker = new Worker();\nconsole.log('loading');\n",
    endings: {
      raises: "worker.task('script', { version: 1 }, () => misspelt);",
      hangs: "worker.task('script', { version: 2, continues: [1] }, () => new Promise(() => {}));",
      otherVersion:
        "if (process.argv[1] === import.meta.filename) worker.task('script', { version: 2 }, () => {}).run();",
      several: `const other = new Worker().task('script', { version: 1 }, () => {});
await Promise.all([worker.task('other', () => {}).serve(), other.serve()]);`,
      cannotRead: `import { NotFound } from 'muster-agents';
worker.task('script', { version: 1 }, () => Promise.reject(new NotFound('No such task', 'not_found')));`,
      exits: "process.exit(0);",
    },
  },
};

/** Parks a task as the libraries without records did. */
async function parkWithCheckpoint(project, script) {
  const asWorker = (method, path, body) =>
    project.server.ok(method, `/api/v1${path}`, { key: project.env.MUSTER_KEY, body });
  await asWorker("PUT", "/agents/me", { add_capabilities: ["script"] });
  const task = await project.submit(script);
  const [{ attempt }] = await asWorker("POST", "/tasks/claim", { wait_ms: 10_000 });
  const questions = [{ id: "wake", kind: "input", prompt: "Go on?" }];
  await asWorker("POST", `/tasks/${task.id}/release`, { attempt, checkpoint: CHECKPOINT, questions });
  return task;
}

/** All that a client can see of a task. */
async function stateOf(project, { id }) {
  const [task, steps, [turn], children] = await Promise.all(
    [`/${id}`, `/${id}/steps`, `/${id}/history`, `?parent_task_id=${id}`].map((path) => project.get(`/tasks${path}`)),
  );
  return { task, steps: steps.map(({ name, status, tries }) => ({ name, status, tries })), turn, children };
}

const isParked = async (project, task, ends) => {
  const { status, attempt } = await project.record(task);
  return status === "pending" && attempt > 0 && (ends === "never" || (await task.questions()).length > 0);
};

/** Answers a task's questions until it ends. */
function endOf(project, { task, ends }) {
  // A new question makes a task diverge only when the task parks on it, which a quick answer would prevent.
  let answersLeft = ends === "replay_diverged" ? 1 : Infinity;
  return until("the task ends", async () => {
    const { status, error } = await project.record(task);
    const [question] = await task.questions();
    if (question && answersLeft > 0) {
      answersLeft -= 1;
      // The task may have ended meanwhile.
      await task.answer(question.id, true).catch((refusal) => assert.equal(refusal.name, "Conflict"));
    }
    return status === "completed" ? status : status === "failed" && error.type;
  });
}

describe("the check of parked tasks", { concurrency: 2, timeout: 300_000 }, () => {
  const open = onNode();

  for (const [language, { command, program, file, head, endings }] of Object.entries(LANGUAGES)) {
    test(`${language}: it finds what would diverge, runs no step, and changes nothing`, async (t) => {
      const project = await open(t, language);
      const cases = Object.entries({ ...CHECKPOINT_CASES, ...CHECK_CASES }).map(([name, one]) => ({ name, ...one }));
      for (const one of cases)
        one.task = await (one.name in CHECK_CASES
          ? project.submit(one.script)
          : parkWithCheckpoint(project, one.script));
      // With one slot, every wait parks its task at once.
      const settings = { capability: "script", slots: 1, drainMs: 10_000 };
      const worker = await project.worker(settings);
      for (const { name, task, ends } of cases) await until(`${name} is parked`, () => isParked(project, task, ends));
      await worker.kill("SIGTERM");
      const states = () => Promise.all(cases.map(({ task }) => stateOf(project, task)));
      const before = await states();

      const check = project.start([...command, program, "--json", "--added", "added", "--", JSON.stringify(settings)]);
      assert.equal(await check.ended, 1, check.err);
      const { tasks, counts } = JSON.parse(check.out);
      const found = cases.map(({ name, task }) => {
        const { verdict, reason, step } = tasks.find(({ id }) => id === task.id);
        return [name, [verdict, reason, step].filter(Boolean)];
      });
      assert.deepEqual(Object.fromEntries(found), Object.fromEntries(cases.map(({ name, finds }) => [name, finds])));
      assert.equal(counts.diverges, cases.filter(({ finds }) => finds[0] === "diverges").length);
      assert.ok(worker.err.includes(STEP_RAN));
      assert.equal(check.err.trim(), OUTSIDE_RAN);
      assert.deepEqual(await states(), before);

      await project.worker({ ...settings, strict: true });
      const ending = cases.filter(({ ends }) => ends !== "never");
      const ends = {};
      for (const one of ending) ends[one.name] = await endOf(project, one);
      assert.deepEqual(ends, Object.fromEntries(ending.map(({ name, ends = "completed" }) => [name, ends])));
    });

    test(`${language}: it says whether new code would continue a held task`, async (t) => {
      const project = await open(t, language);
      const old = await project.worker({ slots: 1 });
      const task = await project.submit([
        ["byRelease", [step("charge")], [step("pay")]],
        ["receive", "go"],
      ]);
      await project.parked(task);
      await old.kill("SIGTERM");
      await project.worker({ env: { RELEASE: "new" } });
      await task.notify("go");
      await until("the task is held", async () => (await project.record(task)).hold);

      const settings = JSON.stringify({ capability: "script", slots: 1, drainMs: 0 });
      for (const [RELEASE, verdict] of [
        ["new", "diverges"],
        [undefined, "ok"],
      ]) {
        const check = project.start([...command, program, "--json", "--", settings], { RELEASE });
        await check.ended;
        assert.deepEqual(
          JSON.parse(check.out).tasks.map((found) => found.verdict),
          [verdict],
          check.out,
        );
      }
    });

    test(`${language}: it takes a worker's file in its usual forms, and says what it could not check`, async (t) => {
      const project = await open(t, language);
      await project.worker({ slots: 1, version: 1 });
      const task = await project.submit([step("a"), approve()]);
      await project.parked(task);
      async function check(ending, args = [], env = {}) {
        await writeFile(project.home.file(file), head + ending);
        const running = project.start([...command, file, ...args], env);
        return { code: await running.ended, out: running.out, err: running.err };
      }

      const several = await check(endings.several);
      assert.equal(several.code, 1, several.err);
      assert.match(several.out, /^script: would diverge\n {2}The task would be held: .* did not reach .*'a'.*\n.*\n/);
      const summary = "1 parked: 1 would diverge, 0 not fully checked, 0 not served, 0 resumed meanwhile, 0 ok";
      assert.ok(several.out.endsWith(`  ${task.id}\n\n${summary}\n`), several.out);
      const raises = await check(endings.raises);
      assert.match(raises.out, /before the recorded step 'a', so the task would use its tries and be held: .*misspelt/);
      const hangs = await check(endings.hangs, ["--timeout", "0.1"]);
      assert.equal(hangs.code, 0, hangs.err);
      assert.match(hangs.out, /not fully checked\n {2}The handler did not reach the recorded step 'a' in time/);
      assert.match(hangs.out, /\nWarning: 1 of the parked tasks could not be fully checked.*\n$/);
      const cannotRead = await check(endings.cannotRead);
      assert.equal(cannotRead.code, 2, cannotRead.err);
      assert.match(cannotRead.out, /not fully checked\n {2}A request failed: .*No such task/);

      await project.submit([["pause", 300_000]]);
      await until("a task runs", async () => (await project.get("/tasks?status=in_progress")).length === 1);
      const otherVersion = await check(endings.otherVersion);
      assert.match(
        otherVersion.out,
        /\nWarning: the new code cannot continue 1 .*\nWarning: running tasks .* found 1\.\n$/,
      );
      assert.equal(otherVersion.code, 0, otherVersion.err);
      assert.match(otherVersion.out, /not served\n {2}The new code does not serve version 1 of 'script'/);
      assert.doesNotMatch(otherVersion.err, /other users/);
      const asClient = await check(endings.otherVersion, [], { MUSTER_KEY: project.env.MUSTER_CLIENT_KEY });
      assert.match(asClient.err, /tasks that other users submitted are not checked/);
      const refused = await check(endings.otherVersion, [], { MUSTER_KEY: "wrong" });
      assert.equal(refused.code, 2);
      assert.match(refused.err, /rejected this key/);
      assert.equal((await check(endings.exits)).code, 2);

      const started = project.startWorker({ env: { MUSTER_CHECKING: "1" } });
      assert.equal(await started.ended, 1);
      assert.match(started.err, /A worker cannot be started during/);
    });
  }
});
