// What only one library has: Python's threads and asyncio, and the TypeScript client in a browser.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { build } from "esbuild";
import { launchBrowser } from "../harness/browser.mjs";
import { answer, failureOf, onNode, partsOf, textOf } from "./lib/project.mjs";

describe("the libraries, each in its language's manner", { timeout: 300_000 }, () => {
  const open = onNode();

  test("Python: plain handlers run in threads, and handlers may yield", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.py",
      `
import sqlite3, threading, time
from muster_agents import Worker

worker = Worker()
together = threading.Barrier(40)
worker.task("meet", slots=40)(lambda task: together.wait() >= 0)
worker.task("not json")(lambda task: task.step("s", lambda: object()))

@worker.task("plain", slots=1)
def plain(task):
    database = sqlite3.connect(":memory:")
    yield "a"
    row = task.step("read", lambda: task.write("b") or database.execute("select 7").fetchone())
    try:
        task.approve("Go?")
    except Exception:
        print("swallowed")
    yield task.call("yields", "c")
    return row

@worker.task("yields")
async def yields(task):
    yield {"type": "reasoning", "text": "Hm"}
    yield None
    yield task.text + "\\ud83d"
    yield "\\ude00"

@worker.task("long")
def long(task):
    print("began")
    while not task.cancelled:
        time.sleep(0.01)
    print("stopped")

worker.run()`,
    );
    const { client } = project;
    await Promise.all(
      Array.from({ length: 40 }, async () => assert.equal(await (await client.submit("meet")).result(), true)),
    );
    const plain = await client.submit("plain");
    await project.parked(plain);
    await answer(plain, true);
    assert.deepEqual([await textOf(plain), await plain.result(), worker.out], ["abc😀", [7], ""]);
    assert.match((await failureOf(await client.submit("not json"))).message, /step 's' must be JSON/);
    const long = await client.submit("long");
    await worker.says(/began/);
    await long.cancel();
    await worker.says(/stopped/);
  });

  test("Python: a replay meets the same timeout and the same exception, and a result may have models", async (t) => {
    const project = await open(t);
    await project.startFile(
      "worker.py",
      `
import asyncio, pydantic
from muster_agents import Worker

class Seen(pydantic.BaseModel):
    errno: int
    filename: str

worker = Worker()

@worker.task("script", slots=1)
async def handler(task):
    try:
        way = await asyncio.wait_for(task.step("slow", asyncio.sleep, 60 if task.attempt == 1 else 0, "primary"), 0.3)
    except asyncio.TimeoutError:
        way = "fallback"
    try:
        await task.step("read", open, "missing")
    except FileNotFoundError as error:
        seen = Seen(errno=error.errno, filename=error.filename)
    return [way, seen, await task.approve("Go?")]

worker.run()`,
    );
    const task = await project.submit();
    await project.parked(task);
    await answer(task, true);
    assert.deepEqual(await task.result(), ["fallback", { errno: 2, filename: "missing" }, true]);
  });

  test("Python: a worker and an AsyncClient share a program and a trace, and cancelling the worker uses no try", async (t) => {
    const project = await open(t);
    const program = await project.startFile(
      "both.py",
      `
import asyncio
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from muster_agents import AsyncClient, Worker

trace.set_tracer_provider(TracerProvider())
worker = Worker()

@worker.task("trace")
async def parent_span(task):
    await task.write(str(trace.get_current_span().parent.span_id))
    await asyncio.sleep(600)

async def main():
    serving = asyncio.create_task(worker.serve())
    async with AsyncClient() as muster:
        with trace.get_tracer("test").start_as_current_span("caller") as span:
            task = await muster.submit("trace")
        async for text in task.text_stream():
            assert text == str(span.context.span_id)
            break
        try:
            await task.result(timeout=0.1)
        except TimeoutError:
            print(task.id, end="")
    serving.cancel()
    await asyncio.wait([serving])

asyncio.run(main())`,
    );
    const { out, err } = await program.succeeds();
    const { status, tries } = await project.record({ id: out });
    assert.deepEqual([status, tries, err], ["pending", 0, ""]);
  });

  test("TypeScript: a handler may yield, and a branch that nobody awaits does not end the process when it is parked", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.mjs",
      `import { Worker } from "muster-agents";
      await new Worker().task("script", { slots: 1 }, async function* (task) {
        (async () => { for await (const message of task.messages()) console.log(message); })();
        task.signal.onabort = () => setTimeout(() => task.write("late"));
        yield { type: "reasoning", text: "Hm" };
        yield await task.ask("Word?");
        return 1;
      }).run();`,
    );
    const task = await project.submit();
    await project.parked(task);
    await answer(task, "a");
    assert.deepEqual([await textOf(task), await task.result(), (await partsOf(task, "reasoning")).length], ["a", 1, 1]);
    assert.equal(await worker.kill("SIGTERM"), 0, worker.err);
  });

  test("TypeScript: a step that waits runs once, whichever worker of its process claims the task next", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.mjs",
      `import { Worker } from "muster-agents";
      let runs = 0;
      const serve = () => new Worker().task("script", { slots: 1 }, handler).serve();
      function handler(task) {
        if (task.text === "ask") return task.step("ask", async () => [++runs, await task.ask("Word?")]);
        console.log("the first worker is full");
        return serve();
      }
      await serve();`,
    );
    const task = await project.client.submit("script", "ask");
    await project.parked(task);
    await project.client.submit("script", "block");
    await worker.says(/is full/);
    await answer(task, "a");
    assert.deepEqual(await task.result(), [1, "a"]);
  });

  test("TypeScript: the client runs in a browser, with an end user's token", async (t) => {
    const project = await open(t, "rust");
    const stdin = { contents: 'export * from "muster-agents/client"', resolveDir: import.meta.dirname };
    const { outputFiles } = await build({ stdin, bundle: true, write: false, globalName: "bundle", tsconfigRaw: {} });
    const [browser] = await Promise.all([launchBrowser(), project.worker()]);
    t.after(() => browser.close());
    const page = await browser.newPage();
    await page.goto(`file://${project.home.folder}`);
    await page.addScriptTag({ content: outputFiles[0].text });
    const text = await page.evaluate(
      async (options) => {
        const task = await new globalThis.bundle.Client(options).submit("script", "Hi", {
          conversation: "c",
          options: [["ask", "Word?"]],
        });
        for await (const part of task.parts()) {
          if (part.type === "wait") await task.answer(part.questions[0].id, "wört");
          if (part.type === "text") return part.text;
        }
      },
      { url: project.server.url, key: await project.client.userToken("u", { targets: ["script"] }) },
    );
    assert.equal(text, "wört");
  });
});
