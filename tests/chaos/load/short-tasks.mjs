// Tasks that are over almost at once, each step of them at another node, while others listen at yet others.

import { sleep } from "../../harness/server.mjs";
import { readByFetch } from "../../harness/sse.mjs";
import { Connections } from "../../harness/streams.mjs";
import { each, range } from "./many.mjs";

/** How long a reader may wait for the end of a task that has one, ms. */
const END_MS = 15_000;
/** How long is listened for an end that comes twice, ms. */
const LINGER_MS = 500;
const ENDINGS = [
  { how: "complete", method: "PUT", who: "provider", body: { output: "done" }, event: "stream.done" },
  { how: "fail", method: "PUT", who: "provider", body: { error: { type: "tired" } }, event: "stream.error" },
  { how: "cancel", method: "POST", who: "client", body: {}, event: "stream.error" },
];
const isEnd = (event) => event === "stream.done" || event === "stream.error";

/** Creates, streams and ends so many tasks at random nodes; notes of each what its readers heard of its end. */
export async function shortTasks({ nodes, count, dice, note }) {
  const hirer = await nodes[0].user("Hirer of short tasks");
  const client = await nodes[0].agent({ owner: hirer, name: "Client of short tasks" });
  const provider = await nodes[0].agent({ name: "Provider of short tasks" });
  const parties = { client, provider };
  const connections = new Connections();
  try {
    const sockets = new Map();
    for (const node of nodes) sockets.set(node, await connections.socket(node, "/socket/hirer", hirer.token));
    const one = async (n) => {
      const [maker, worker, ender, near, far] = range(5).map(() => dice.pick(nodes));
      const ending = ENDINGS[n % ENDINGS.length];
      const task = await maker.task(client, provider);
      const work = async () => {
        if (n % 4 !== 0)
          await worker.ok("POST", `/api/v1/tasks/${task.id}/chunk`, { key: provider.key, body: { content: "x" } });
        await ender.ok(ending.method, `/api/v1/tasks/${task.id}/${ending.how}`, {
          key: parties[ending.who].key,
          body: ending.body,
        });
      };
      const listen = () => Promise.all([readByFetch(near, hirer, task), connections.follow(sockets.get(far), task)]);
      // Whoever listens is there before the task is over, or comes while that happens.
      const [stream, channel] = n % 2 === 0 ? await listen() : (await Promise.all([listen(), work()]))[0];
      if (n % 2 === 0) await work();
      const ends = () => [stream.names().filter(isEnd), channel.ends.map(({ event }) => event)];
      for (const until = Date.now() + END_MS; Date.now() < until && ends().some((heard) => heard.length === 0);)
        await sleep(10);
      const names = [`an event stream on ${near.name}`, `a socket on ${far.name}`];
      const text = `made on ${maker.name}, ${ending.how} on ${ender.name}`;
      const over = sleep(LINGER_MS).then(() => {
        stream.close();
        names.forEach((c, at) => note({ e: "short", m: task.id, text, c, expected: ending.event, heard: ends()[at] }));
        channel.channel.leave();
      });
      return { over };
    };
    const listened = await each(range(count), one);
    await Promise.all(listened.map(({ over }) => over));
  } finally {
    await connections.close();
  }
}
