// What tsc accepts and refuses when agents deal with each other.

import { Worker } from "muster-agents";
import type { TestServer } from "muster-agents/testing";

const worker = new Worker().task("plan", { price: "4", floor: 2.5 }, async (task) => {
  const [writer] = await task.discover("write", { online: true, maxPrice: "5" });
  const deal = await task.negotiate(writer, { offer: "2" });
  if (deal.numericAmount < 3) await task.call(deal, task.text, { stream: true });
  await task.call(writer, null, { capability: "draw", up_to: "1" });
  // @ts-expect-error
  task.map(writer, [], { stream: true });
  // @ts-expect-error
  await task.discover("write", { max_price: "5" });
  // @ts-expect-error
  return (await task.vote("desk", "Publish?", ["yes", "no"])) === "maybe";
});
worker.on("vote", (task) => task.input.options[0]);
worker.on("offer", async ({ input }) => Number(input.price) >= 3 || "4");
// @ts-expect-error
worker.on("offer", ({ input }) => input.cost);
// @ts-expect-error
worker.on("note", { price: "1" }, () => {});

declare const muster: TestServer;
await muster.serve(worker, { agent: await muster.agent("writer", { balance: "1" }) });
