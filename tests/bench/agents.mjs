// A raw message to a hosted agent and back, in turns with the same echo in a bare `ws` server; and the memory of idle connections.

import { randomUUID } from "node:crypto";
import { fileURLToPath } from "node:url";
import { inBatches, range, rawClient, residentKiB } from "../harness/hosted-load.mjs";
import { Hosting } from "../harness/hosting.mjs";
import { Server, sleep, until } from "../harness/server.mjs";

const MESSAGE = "x".repeat(100);
const ROUNDS = 5;
const ROUND_MS = 2_000;
const IDLE = 10_000;

const here = (file) => fileURLToPath(new URL(file, import.meta.url));
const median = (values) => values.sort((a, b) => a - b)[values.length >> 1];

/** Each connection keeps so many messages under way; gives messages a second and the median round trip. */
async function echo(url, connections, inFlight) {
  const sockets = await inBatches(connections, (n) => rawClient(`${url}/${n % 10}`));
  for (const socket of sockets) socket.send(MESSAGE);
  await until("all are answered", () => sockets.every(({ heard }) => heard.length > 0));
  const [times, began] = [[], performance.now()];
  const run = (socket) =>
    new Promise((resolve) => {
      const sentAt = [];
      const send = () => sentAt.push(performance.now()) && socket.send(MESSAGE);
      socket.removeAllListeners("message").on("message", () => {
        const now = performance.now();
        times.push(now - sentAt.shift());
        if (now < began + ROUND_MS) send();
        else if (sentAt.length === 0) resolve(socket.close());
      });
      range(inFlight).forEach(send);
    });
  await Promise.all(sockets.map(run));
  return { rate: (times.length * 1_000) / (performance.now() - began), ms: median(times) };
}

async function withNode(measure) {
  const [server, hosts] = [await Server.start(), []];
  try {
    const agent = await server.agent();
    hosts.push(await Hosting.start(server, agent, { file: here("echo-agent.mjs") }));
    hosts.push(await Hosting.start(server, agent, { command: [process.execPath, here("echo-server.mjs")] }));
    await measure(server, `${server.ws}/agents/echo`, `ws://127.0.0.1:${/\d+/.exec(hosts[1].logs)[0]}`);
  } finally {
    await Promise.all([server.end(), ...hosts.map((hosting) => hosting.kill())]);
  }
}

function goal(isMet, what) {
  if (!isMet) process.exitCode = 1;
  return `${what}: ${isMet ? "met" : "MISSED"}`;
}

console.log(
  "| connections × in flight | bare /s | hosted /s | of bare | bare p50 ms | hosted p50 ms | goal |\n| --- | ---: | ---: | ---: | ---: | ---: | --- |",
);
await withNode(async (_, hosted, bare) => {
  for (const [connections, inFlight] of [
    [100, 1],
    [10, 16],
    [1, 1],
  ]) {
    const rounds = [];
    for (const _ of range(ROUNDS))
      rounds.push([await echo(bare, connections, inFlight), await echo(hosted, connections, inFlight)]);
    const both = (what) => [0, 1].map((side) => median(rounds.map((round) => round[side][what])));
    const [rates, times, ratio] = [
      both("rate"),
      both("ms"),
      median(rounds.map(([one, other]) => other.rate / one.rate)),
    ];
    const verdict =
      connections === 1 ? goal(times[1] - times[0] <= 0.3, "0.3 ms added") : goal(ratio >= 0.5, "half the rate");
    console.log(
      `| ${[`${connections} × ${inFlight}`, ...rates.map(Math.round), ratio.toFixed(2), ...times.map((ms) => ms.toFixed(3)), verdict].join(" | ")} |`,
    );
  }
});

console.log("\n| 100 × 1, beside this library's Agent | /s | of the Agent's |\n| --- | ---: | ---: |");
await withNode(async (server, hosted) => {
  const args = ["--listen", "0"];
  const hosting = await Hosting.start(server, await server.agent(), { file: here("echo-object.mjs"), args });
  for (const [name, url] of [
    ["Muster's port", server.url],
    ["the host's port", hosting.url],
  ]) {
    const rounds = [];
    for (const _ of range(ROUNDS))
      rounds.push([(await echo(hosted, 100, 1)).rate, (await echo(`${url}/agents/echo-object`, 100, 1)).rate]);
    console.log(
      `| a Durable Object at ${name} | ${Math.round(median(rounds.map(([, rate]) => rate)))} | ${median(rounds.map(([agent, object]) => object / agent)).toFixed(2)} |`,
    );
  }
  await hosting.kill();
});

for (const instances of [IDLE / 10, IDLE]) {
  await withNode(async (server, hosted) => {
    // The allocator gives memory back within ten seconds.
    const weigh = () => sleep(12_000).then(() => residentKiB(server.process.pid));
    await echo(hosted, 100, 1);
    const before = await weigh();
    const sockets = await inBatches(IDLE, (n) => rawClient(`${hosted}/${n % instances}?_pk=${randomUUID()}`));
    await until("all are greeted", () => sockets.every(({ isGreeted }) => isGreeted));
    const awake = ((await weigh()) - before) / IDLE;
    await sleep(25_000);
    const asleep = ((await weigh()) - before) / IDLE;
    console.log(
      `${IDLE} idle connections to ${instances} instances: ${asleep.toFixed(2)} KiB each (${goal(asleep < 4, "under 4 KiB")}), ${awake.toFixed(2)} before these sleep`,
    );
  });
}
