// The workers of the other stacks: they take jobs from BullMQ or graphile-worker, and write tokens to Redis Streams.

import { Worker } from "bullmq";
import { Logger, run } from "graphile-worker";
import Redis from "ioredis";
import { generate } from "./model.mjs";

const { redis, postgresUrl, concurrency } = JSON.parse(process.argv[2]);
const streams = new Redis({ ...redis, enableAutoPipelining: true });

async function work(id, input) {
  await generate(input, (content) => streams.xadd(`stream:${id}`, "*", "content", content));
  await streams.xadd(`stream:${id}`, "*", "end", "ok");
}

if (postgresUrl) {
  const taskList = { chat: (input, { job }) => work(job.id, input) };
  await run({
    connectionString: postgresUrl,
    concurrency,
    maxPoolSize: 20,
    logger: new Logger(() => () => undefined),
    taskList,
  });
} else {
  await new Worker("chat", (job) => work(job.id, job.data), { connection: redis, concurrency }).waitUntilReady();
}
process.on("disconnect", () => process.exit());
process.send("ready");
