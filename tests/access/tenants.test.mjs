// One tenant or stranger never blocks the others. `scripts/bench tenants` measures the same loads.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import net from "node:net";
import { test } from "node:test";
import { scratch } from "../harness/cli.mjs";
import { LOADS } from "../harness/greedy.mjs";
import { inBatches } from "../harness/hosted-load.mjs";
import { beside } from "../harness/neighbour.mjs";
import { Line } from "../harness/queues.mjs";
import { binary, cast, freePort, MARKETPLACE, Server, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

for (const load of Object.keys(LOADS)) {
  test(`a tenant gets no refusal beside ${load}`, async () => {
    const { refusals, steps } = await beside(load, sized(700, 2_000));
    assert.deepEqual(refusals, []);
    assert.ok(steps.some(({ name }) => name === "publish"));
  });
}

test("connections stop short of a low limit of open files, so workers and probes go on", async (t) => {
  const [place, port] = [await scratch(), await freePort()];
  const server = Object.assign(new Server(), {
    url: `http://127.0.0.1:${port}`,
    ws: `ws://127.0.0.1:${port}`,
    adminToken: "op_test_operator_token",
  });
  const args = [binary(), "serve", "--listen", `127.0.0.1:${port}`, "--data-dir", place.folder];
  args.push(...MARKETPLACE.flatMap((setting) => ["--set", setting]));
  const node = spawn("bash", ["-c", 'ulimit -n 300 && exec "$@"', "-", ...args], {
    env: { PATH: process.env.PATH, MUSTER_ADMIN_TOKEN: server.adminToken },
    stdio: "ignore",
  });
  t.after(() => (node.kill("SIGKILL"), once(node, "exit").then(place.remove)));
  await until("it is ready", async () => (await fetch(`${server.url}/ready`).catch(() => null))?.ok);
  const { provider, task } = await cast(server);
  const worker = await Line.open(server, provider);
  const crowd = await inBatches(400, () => Line.open(server, provider).catch(() => null));
  t.after(() => [worker, ...crowd].forEach((line) => line?.close()));
  assert.ok(crowd.includes(null));
  assert.equal((await worker.say("stream_chunk", { task }, { content: "x" })).reason, undefined);
  const probe = net.connect(port, "127.0.0.1", () =>
    probe.write("GET /live HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"),
  );
  assert.match(String(await once(probe, "data")), /^HTTP\/1.1 200/);
});

test("finished streams give way when the node is half full", async (t) => {
  const server = await Server.start({ set: ["limits.streams_live_max=10", "stream.idle_unload_ms=4000"] });
  t.after(() => server.end());
  const { client, provider } = await cast(server);
  for (let n = 0; n < 12; n += 1) {
    const task = await server.task(client, provider);
    await until(
      "there is room for a stream",
      async () => (await server.emit(task, provider, "x")).status === 202,
      30_000,
    );
    await server.ok("PUT", `/api/v1/tasks/${task.id}/complete`, { key: provider.key, body: { output: n } });
  }
});
