// The two ways in which a fan-out reaches the kernel, and who is woken on the way of a chunk.

import assert from "node:assert/strict";
import { readdir, readlink } from "node:fs/promises";
import { test } from "node:test";
import { line } from "../harness/chunk-lines.mjs";
import { muster, scratch } from "../harness/cli.mjs";
import { onNode } from "../harness/node.mjs";
import { push } from "../harness/phoenix.mjs";
import { cast, until } from "../harness/server.mjs";
import { metric, range } from "../harness/streams.mjs";

async function hasRing(server) {
  const folder = `/proc/${server.process.pid}/fd`;
  const targets = await Promise.all(
    (await readdir(folder)).map((name) => readlink(`${folder}/${name}`).catch(() => "")),
  );
  return targets.includes("anon_inode:[io_uring]");
}

async function isRingAllowed() {
  const { folder, remove } = await scratch();
  const { stdout } = await muster(["doctor", "--json", "--data-dir", folder]).finally(remove);
  return JSON.parse(stdout).find(({ check }) => check === "io_uring").status === "ok";
}

for (const isOn of [true, false]) {
  onNode(`with http.io_uring = ${isOn}`, [`http.io_uring=${isOn}`], (world) => {
    test("readers get every chunk in order, also those whose sockets fill up on the way", async () => {
      const { server, connections } = world;
      const { client, provider, task } = await cast(server);
      const readers = await Promise.all(range(1, 8).map(() => connections.reader(server, client, task)));
      const paused = readers.slice(0, 3).map(({ socket }) => socket.conn);
      paused.forEach((connection) => connection.pause());
      const texts = range(1, 200).map((n) => `${n} `.padEnd(50_000, "x"));
      for (const text of texts)
        await world.ask("POST", `/tasks/${task.id}/chunks`, provider, undefined, { raw: line(text) });
      assert.ok((await metric(server, "muster_readers_lagged_total")) >= paused.length, "their sockets were full");
      paused.forEach((connection) => connection.resume());
      for (const reader of readers) {
        await until("all has arrived", () => reader.chunks.length === texts.length);
        assert.ok(reader.text() === texts.join(""));
      }
    });

    test(`the node has ${isOn ? "a" : "no"} ring`, async (t) => {
      if (isOn && !(await isRingAllowed())) return t.skip("this kernel or container does not allow io_uring");
      assert.equal(await hasRing(world.server), isOn);
    });
  });
}

onNode("wake-ups", [], (world) => {
  test("chunks by socket and by REST pass a stream with one reader without waking its actor", async () => {
    const { server, connections } = world;
    const { client, provider, task } = await cast(server);
    const [reader, channel] = [
      await connections.reader(server, client, task),
      await connections.agent(server, provider),
    ];
    const woken = (of, by) => metric(server, `muster_wakeups_total{of="${of}",by="${by}"}`);
    const before = [await woken("stream", "task"), await woken("connection", "kernel")];
    for (const _ of range(1, 50)) {
      await push(channel, "task.stream_chunk", { task_id: task.id, content: "a" });
      await server.emit(task, provider, "b");
    }
    await until("all has arrived", () => reader.text() === "ab".repeat(50));
    assert.ok(before[0] >= 1, "the join woke it");
    assert.ok((await woken("stream", "task")) - before[0] < 10);
    assert.ok((await woken("connection", "kernel")) - before[1] >= 25);
  });
});
