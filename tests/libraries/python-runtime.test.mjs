// How the Python library gets along with SystemExit, threads, multiprocessing and gevent.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { answer, failureOf, onNode, PYTHON, textOf } from "./lib/project.mjs";

const open = onNode();

test("one Python worker", { timeout: 300_000 }, async (t) => {
  const project = await open(t);
  const { client } = project;
  const start = (name) => project.start([PYTHON, path.join(import.meta.dirname, "programs", name)]);
  const worker = await start("runtime.py").says(/Serving/);

  await t.test("fails only the task that raises SystemExit in a thread or in an asyncio task", async () => {
    for (const capability of ["exit in a thread", "exit in a branch"]) {
      const { details } = await failureOf(await client.submit(capability, "", { tries_max: 1 }));
      assert.match(details.last_error.message, /SystemExit\(2\)/);
    }
  });

  await t.test("gives middleware's context to threads, and keeps results that it does not return", async () => {
    assert.deepEqual(await (await client.submit("context")).result(), ["inner", "context"]);
  });

  await t.test("keeps what a step's own thread writes, once", async () => {
    const task = await client.submit("reader");
    await project.parked(task);
    await answer(task, true);
    assert.equal(await textOf(task), "ab");
  });

  await t.test("fails a task whose thread writes beside parallel steps, unless it has their context", async () => {
    assert.match((await failureOf(await client.submit("parallel readers"))).message, /copy_context/);
    assert.equal(await textOf(await client.submit("parallel readers", "with context")), "aa");
  });

  await t.test("has child processes that can be terminated, cannot use the task, and are not workers", async () => {
    assert.deepEqual(await (await client.submit("children")).result(), [-15, 1, 7]);
    await worker.says(/a child process cannot use the task/);
  });

  await t.test("lets the finally block of a parked task group's branch finish", async () => {
    await client.submit("group");
    await worker.says(/the branch has unwound: parked/);
  });

  await t.test("serves a blocking client under gevent, also after a fork", async () => {
    assert.equal((await start("under_gevent.py").succeeds()).err, "");
  });

  assert.equal(await worker.kill("SIGTERM"), 0, worker.err);
});
