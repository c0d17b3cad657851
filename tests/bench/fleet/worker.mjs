// The seller's worker. It answers every message of its parent process with the number of handlers that have returned.

import { Worker } from "muster-agents";

const OPTIONS = { slots: 100 };
const worker = new Worker(JSON.parse(process.argv[2]));
let handled = 0;

const count = () => void (handled += 1);
const repeating = (operation) => async (task) => {
  for (let n = 0; n < task.input.times; n += 1) await operation(task);
};
const step = (task) => task.step("work", () => null);
const charge = (task) => task.charge("0.01");

worker.task("plain", OPTIONS, count);
worker.on("note", OPTIONS, count);
worker.task("steps", OPTIONS, repeating(step));
worker.task("charges", OPTIONS, repeating(charge));

process.on("disconnect", () => process.exit()).on("message", () => process.send(handled));
process.send("started");
await worker.run();
