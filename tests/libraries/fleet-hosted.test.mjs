// A hosted agent's task deals with other agents as a worker's does.

import assert from "node:assert/strict";
import path from "node:path";
import { test } from "node:test";
import { Agent, host, Worker } from "muster-agents";
import { TestServer } from "muster-agents/testing";
import { binary, until } from "../harness/server.mjs";

process.env.MUSTER_BIN = path.resolve(binary());

class Broker extends Agent {
  async onTask(task) {
    const [writer] = await task.discover("write");
    if (task.text === "stream") return task.call(writer, "tides", { stream: true, price: "4" });
    await task.charge("0.25");
    const deal = await task.negotiate(writer, { offer: "2", limit: "3" });
    await task.send(await task.call(deal, "tides"));
    await task.send(writer, "note", "thanks");
    await task.sleep(3_600_000);
    await task.charge("0.5");
  }

  onError() {}
}

test("a hosted agent negotiates, hires, messages and charges, and relays a stream", async (t) => {
  const muster = await TestServer.start();
  Object.assign(process.env, muster.env);
  // The test server is `muster dev`, which accepts a class without an access rule.
  const hosting = host({ Broker });
  t.after(() => hosting.close().finally(() => muster.close()));
  const writer = await muster.agent("writer");
  const notes = [];
  const worker = new Worker().task("write", { price: "4", floor: "2.5" }, (task) => task.write(task.text));
  worker.on("note", ({ text }) => void notes.push(text));
  await muster.serve(worker, { agent: writer });
  await muster.fund("10");
  await hosting.ready;

  const submit = (text) => muster.client.submit(muster.workerId, text, { capability: "broker", up_to: "1" });
  const task = await submit("deal");
  await until("the task to be parked", async () => (await task.get()).waiting_for?.includes("time"));
  await muster.skip(3_600_000);
  await task.result();
  let text = "";
  for await (const piece of task.textStream()) text += piece;
  assert.deepEqual([text, notes], ["tides", ["thanks"]]);
  assert.deepEqual([await muster.balance(), await muster.balance(writer)], ["7.75", "3"]);
  assert.deepEqual(await Array.fromAsync((await submit("stream")).textStream()), ["tides"]);
});
