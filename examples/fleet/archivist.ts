// Reviews articles at a fixed price, and saves those that are published.

import { writeFile } from "node:fs/promises";
import { Worker } from "muster-agents";

const worker = new Worker();
worker.task("review", { price: "0.50" }, (task) => `It has ${task.text.trim().split(/\s+/).length} words.`);
worker.on("vote", () => "yes");
worker.on("published", async (task) => {
  await task.step("save", () => writeFile(`${task.messageId}.txt`, task.text));
  console.log("The archivist saved the article.");
});
await worker.run();
