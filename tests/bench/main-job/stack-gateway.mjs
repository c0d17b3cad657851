// The HTTP server that the other stacks need, on Muster's two routes: it adds a job, and relays its Redis stream as
// server-sent events. It checks no credential.

import { once } from "node:events";
import http from "node:http";
import { Queue } from "bullmq";
import { Logger, makeWorkerUtils } from "graphile-worker";
import Redis from "ioredis";

const { port, redis, postgresUrl } = JSON.parse(process.argv[2]);

async function openQueue() {
  if (!postgresUrl) {
    const queue = new Queue("chat", { connection: redis });
    return (input) => queue.add("chat", input);
  }
  const utils = await makeWorkerUtils({ connectionString: postgresUrl, logger: new Logger(() => () => undefined) });
  await utils.migrate();
  return (input) => utils.addJob("chat", input);
}

const addJob = await openQueue();
/** A blocking read needs a connection of its own. */
const idleConnections = [];

async function submit(request, response) {
  let body = "";
  for await (const part of request) body += part;
  const job = await addJob(JSON.parse(body).input);
  response.end(JSON.stringify({ data: { id: job.id } }));
}

async function relay(request, response) {
  const key = `stream:${request.url.split("/").at(-2)}`;
  const connection = idleConnections.pop() ?? new Redis(redis);
  response.writeHead(200, { "content-type": "text/event-stream" });
  let after = "0";
  let hasEnded = false;
  while (!hasEnded) {
    const [[, entries]] = await connection.xread("BLOCK", 0, "STREAMS", key, after);
    let events = "";
    for (const [id, [field, content]] of entries) {
      after = id;
      hasEnded = field === "end";
      if (!hasEnded) events += `id: ${id}\nevent: stream.chunk\ndata: ${JSON.stringify({ content })}\n\n`;
    }
    response.write(events);
  }
  response.end();
  idleConnections.push(connection);
}

const server = http.createServer((request, response) =>
  (request.method === "POST" ? submit : relay)(request, response),
);
server.keepAliveTimeout = 60_000;
await once(server.listen(port, "127.0.0.1"), "listening");
process.on("disconnect", () => process.exit());
process.send("ready");
