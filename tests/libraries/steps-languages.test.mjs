// What steps have in one language only: typed results, arguments that tell steps apart, and Python's threads.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { answer, failureOf, onNode } from "./lib/project.mjs";

/** Submits a task, lets it be parked at its question, and answers that. */
async function replayed(project, capability) {
  const task = await project.client.submit(capability);
  await project.parked(task);
  await answer(task, true);
  return task;
}

describe("steps, each in its language's manner", { timeout: 300_000 }, () => {
  const open = onNode();

  test("Python: results keep their types, arguments tell steps apart, and plain functions have it all", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.py",
      `
import asyncio, socket, time
from datetime import date
from decimal import Decimal
from pydantic import BaseModel
from muster_agents import Step, Worker

worker = Worker()
worker.task("echo")(lambda task: task.input)

class Order(BaseModel):
    day: date
    total: Decimal

def order() -> tuple[Order, dict[int, bytes]]:
    print("ordered")
    return Order(day=date(2027, 1, 5), total=Decimal("9.90")), {1: b"\\xff"}

def connect() -> socket.socket:
    print("connected")

@worker.task("typed", slots=1)
async def typed(task):
    result = await task.step("order", order)
    await task.approve("Go?")
    return [result == (Order(day="2027-01-05", total="9.90"), {1: b"\\xff"}), await task.call("echo", result[0])]

@worker.task("unfit")
async def unfit(task):
    await task.step("connect", connect)

@worker.task("order", slots=1)
async def in_any_order(task):
    async def price(item):
        return item == await task.step("price", abs, item)
    right = [await done for done in asyncio.as_completed([price(item) for item in range(20)])]
    closures = await asyncio.gather(*(task.step("closure", lambda n=n: n) for n in range(3)))
    stamps = [await task.step("stamp", lambda now, n: n, time.time(), n) for n in range(3)]
    key = await task.step("key", lambda: task.blocking().idempotency_key())
    await task.approve("Go?")
    return [all(right), closures, stamps, len(key)]

@worker.task("trip", slots=1)
async def trip(task):
    booked = {}
    for item in sorted(["flight", "hotel"], reverse=task.attempt > 1):
        booked[item] = await task.step("book", lambda: item)
    await task.approve("Go?")
    return booked

@worker.task("changed", slots=1)
async def changed(task):
    await task.call("echo", {"attempt": task.attempt}, id="once")
    await task.sleep(2.2)

@worker.task("plain", slots=1)
def plain(task):
    tries = []
    task.step(Step("flaky", retries=2, backoff=0), lambda: tries.append(1) or 1 / (len(tries) - 1))
    ends = sorted(end.output["n"] for end in task.map("echo", [{"n": 1}, {"n": 2}]))
    return [ends, task.race(answer=lambda: task.approve("Go?"), late=lambda: task.sleep(600))]

worker.run()`,
    );
    await worker.says(/Serving/);
    const results = await Promise.all(
      ["typed", "order", "trip", "plain"].map(async (name) => (await replayed(project, name)).result()),
    );
    assert.deepEqual(results, [
      [true, { day: "2027-01-05", total: "9.90" }],
      [true, [0, 1, 2], [0, 1, 2], 36],
      { flight: "flight", hotel: "hotel" },
      [
        [1, 2],
        ["answer", true],
      ],
    ]);
    assert.match(
      (await failureOf(await project.client.submit("unfit"))).message,
      /step 'connect' is declared to return a socket/,
    );
    assert.equal((await failureOf(await project.client.submit("changed"))).code, "replay_diverged");
    assert.equal(worker.out, "ordered\n");
  });

  test("TypeScript: results keep their types or get a schema's, and steps in a fixed order keep their numbers", async (t) => {
    const project = await open(t);
    const worker = await project.startFile(
      "worker.mjs",
      `
import { Worker } from "muster-agents";
import { z } from "zod";

const ran = (value) => (console.log("ran"), value);
const schema = z.object({ day: z.coerce.date() });
await new Worker()
  .task("echo", (task) => task.input)
  .task("typed", { slots: 1 }, async (task) => {
    const kept = await task.step("kept", () => ran(new Map([[1n, Buffer.from("é")]])));
    const { day } = await task.step({ name: "parsed", schema }, () => ran({ day: new Date(0) }));
    const closures = await Promise.all([0, 1].map((n) => task.step("closure", () => ran(n))));
    const stamp = await task.step("stamp", () => ran(7), Date.now());
    await task.approve("Go?");
    return [kept.get(1n).toString(), day.getTime(), closures, stamp];
  })
  .task("unfit", (task) => task.step({ name: "parsed", schema }, () => ({})))
  .task("changed", { slots: 1 }, async (task) => {
    await task.call("echo", { attempt: task.attempt }, { id: "once" });
    await task.sleep(2_200);
  })
  .run();`,
    );
    await worker.says(/Serving/);
    assert.deepEqual(await (await replayed(project, "typed")).result(), ["é", 0, [0, 1], 7]);
    assert.equal(worker.out, "ran\n".repeat(5));
    const unfit = await project.client.submit("unfit");
    assert.match((await failureOf(unfit)).message, /does not match its schema/);
    assert.equal((await project.record(unfit)).failed_step, "parsed");
    assert.equal((await failureOf(await project.client.submit("changed"))).code, "replay_diverged");
  });
});
