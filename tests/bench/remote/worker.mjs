// Workers of the TypeScript library: one for each owner at each node.

import { Worker } from "muster-agents";

const { connections, slots } = JSON.parse(process.argv[2]);

async function chat(task) {
  // A call to a model, as the frameworks' modules make it.
  if (task.input.callsModel) {
    await task.step("model", async () => {
      await task.acquire({ requests: 1 });
      await task.use({ tokens: 100 });
    });
  }
  await task.write("ok");
}

for (const connection of connections) {
  const worker = new Worker(connection);
  worker.task("chat", { slots }, chat);
  worker.serve();
}
process.on("disconnect", () => process.exit());
process.send("ready");
