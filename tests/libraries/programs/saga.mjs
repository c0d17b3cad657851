// An order and its undos, against the shop in ../lib/shop.mjs. ../lib/saga.mjs describes the arguments.

import { connect } from "node:net";
import { json } from "node:stream/consumers";
import { Worker } from "muster-agents";

const { role, port, slots } = JSON.parse(process.argv[2]);
const worker = new Worker({ strict: true });

async function askShop(request) {
  const connection = connect(port, "127.0.0.1");
  connection.write(`${JSON.stringify(request)}\n`);
  const reply = await json(connection);
  if (reply.error) throw new Error(reply.error);
  return reply.receipt;
}

async function order(task) {
  const perform = async (action) =>
    askShop({ action, order: task.text, task: task.id, key: await task.idempotencyKey() });
  return [
    await task.step({ name: "charge", undo: "refund" }, perform, "charge"),
    await task.step({ name: "reserve", undo: "release" }, perform, "reserve"),
    await task.step({ name: "ship", retries: 5, backoffMs: 1, undo: "recall" }, perform, "ship"),
  ];
}

if (role === "orders") {
  worker.task("order", { slots }, order);
} else {
  for (const action of ["refund", "release", "recall"])
    worker.task(action, { slots }, (task) =>
      task.step(action, askShop, { action, key: task.undoing.key, receipt: task.undoing.result }),
    );
}
await worker.run();
