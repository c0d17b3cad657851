// A seller's worker or a buyer's client for ../load.mjs, which describes both. trader.py is the same in Python.

import { existsSync, writeSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, Worker } from "muster-agents";

const report = (line) => writeSync(1, `${JSON.stringify(line)}\n`);

async function write(task) {
  async function writePart(part) {
    report({ order: task.input.order, part, key: await task.idempotencyKey() });
    for (let number = 0; number < 3; number += 1) {
      await task.write(`${part}${number} `);
      await sleep(200);
    }
  }

  await task.step("a", writePart, "a");
  await task.sleep(1_000);
  await task.step("b", writePart, "b");
  return task.input.order;
}

async function sell() {
  const worker = new Worker({ strict: true });
  worker.task("write", { price: "1" }, write);
  await worker.run();
}

async function buy(seller, ordersMax) {
  const muster = new Client();
  for (let order = 0; order < ordersMax && !existsSync("stop"); order += 1) {
    const task = await muster.submit(seller, { order }, { capability: "write", price: "1" });
    let text = "";
    for await (const piece of task.textStream()) text += piece;
    report({ id: task.id, text, output: await task.result() });
  }
}

const [role, seller, ordersMax] = process.argv.slice(2);
await (role === "sell" ? sell() : buy(seller, Number(ordersMax)));
