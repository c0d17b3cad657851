// Hosts that are killed, restarted, cut off, frozen or slow, and what their clients notice of it.

import assert from "node:assert/strict";
import { describe, test } from "node:test";
import { promised } from "../harness/exact-times.mjs";
import { range, rawClient, residentKiB, streamed } from "../harness/hosted-load.mjs";
import { becomes, exchange, World } from "../harness/hosted-world.mjs";
import { messages } from "../harness/hosting.mjs";
import { Proxy } from "../harness/proxy.mjs";
import { sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";

const FILE = "failing.mjs";

describe("hosts that are lost", { concurrency: 2 }, () => {
  test("a host that is killed in mid-stream fails the running call, and the next host has the state", async (t) => {
    const world = await World.ofTest(t);
    const first = await world.host(FILE);
    const [calls, raw, idle, again] = await Promise.all(
      ["room", "room", "room", "persistent"].map((agent) => world.ready(agent, "one")),
    );
    await world.host(FILE);
    assert.equal(await calls.call("add"), 1);
    const stream = streamed(calls, [100_000, 20]);
    for (const one of [raw, again]) one.send(`stream ${first.process.pid}`);
    await until("all stream", () => stream.chunks.length > 2 && messages(raw).length > 2 && messages(again).length > 2);
    const heard = idle.heard.length;
    await first.kill();
    await sleep(1_000);
    assert.equal((await calls.call("about")).count, 1, "what is asked after the host's end waits for the next");
    assert.equal(
      await until("the call fails", () => stream.ended, promised(5_000)),
      "The agent was restarted; the call may have run",
    );
    assert.equal(await calls.call("add"), 2);
    await becomes(() => [raw.state, idle.state, messages(again).at(-1)], [{ count: 2 }, { count: 2 }, "streamed"]);
    assert.deepEqual(
      [calls, raw, idle, again].map(({ closes }) => closes.map(([code]) => code)),
      [[], [1012], [], []],
    );
    assert.equal(idle.heard.length, heard + 1);
    assert.equal(calls.heard.filter((text) => text.includes('"success":false')).length, 1);
  });

  test("a frozen host is replaced, and what it writes or sends after thawing is dropped", async (t) => {
    const world = await World.ofTest(t);
    const frozen = await world.host(FILE);
    const room = await world.ready("room", "one");
    const other = await world.host(FILE);
    const began = Date.now();
    await assert.rejects(room.call("freeze"), /restarted/);
    assert.equal((await room.call("about")).pid, other.process.pid);
    assert.ok(Date.now() - began < promised(12_000));
    await sleep(Math.max(0, began + sized(0, 30_000) - Date.now()));
    frozen.signal("SIGCONT");
    await until("it is told", () => frozen.logs.includes("aborted"));
    // So that the next start reads what is stored.
    await other.stop();
    assert.equal(await room.call("add"), 1);
    assert.deepEqual(
      [messages(room), room.closes, room.heard.filter((text) => text.includes('"count":-1'))],
      [[], [], []],
    );
  });

  test("the code hears of every client of a node that stops in order", async (t) => {
    const world = await World.ofTest(t, ["drain.timeout_ms=10000"]);
    const hosting = await world.host(FILE);
    await Promise.all(range(20).map((n) => world.ready("room", String(n % 4), { connectionTimeout: 30_000 })));
    await world.server.stop();
    await becomes(() => hosting.logs.match(/^closed .* 1012$/gm)?.length, 20);
  });

  test("a timer that is due may still be cancelled, or set anew by its own run", async (t) => {
    const world = await World.ofTest(t);
    const first = await world.host(FILE);
    for (const [n, options] of [{ id: "own" }, { idempotent: true }].entries()) {
      const room = await world.ready("room", String(n));
      await room.call("chain", [{ options }]);
      await becomes(() => room.state.count, 3);
    }
    const forgetful = await world.ready("forgetful", "one");
    await forgetful.call("addLater", [5]);
    await first.kill();
    await world.host(FILE);
    await world.logged("cancelled true");
    assert.equal((await forgetful.call("about")).count, 0);
  });

  test("hosts are restarted in turn, and every number is answered once and in order", async (t) => {
    const world = await World.ofTest(t);
    const hosts = [await world.host(FILE), await world.host(FILE), await world.host(FILE)];
    const clients = await Promise.all(
      range(sized(20, 200)).map((n) => world.ready("room", `room-${n % 20}`, { connectionTimeout: 30_000 })),
    );
    let sent = 0,
      longest = 0;
    for (const one of clients) {
      let last = Date.now();
      one.addEventListener("message", () => ([longest, last] = [Math.max(longest, Date.now() - last), Date.now()]));
    }
    const timer = setInterval(() => {
      for (const one of clients) one.send(String(sent));
      sent += 1;
    }, 100);
    world.atEnd(() => clearInterval(timer));
    for (const hosting of hosts) {
      await sleep(700);
      assert.equal((await hosting.stop()).code, 0);
      await world.host(FILE);
    }
    clearInterval(timer);
    await until("all is answered", () => clients.every((one) => messages(one).length >= sent));
    for (const one of clients) assert.deepEqual([messages(one).map(Number), one.closes], [range(sent), []]);
    assert.ok(longest < promised(3_000), `a gap of ${longest} ms`);
  });
});

describe("cut links, slow hosts and slow clients", () => {
  test("a link is cut twenty times, and nothing is lost, doubled or started again", async (t) => {
    const world = await World.ofTest(t);
    const proxy = await Proxy.before(world.server);
    world.atEnd(() => proxy.end());
    await world.host(FILE, { env: { MUSTER_URL: proxy.url } });
    const room = await world.ready("room", "one");
    const { start } = await room.call("about");
    // The stream lasts equally long at both sizes.
    const [perRound, burst] = sized([100, 6], [500, 30]);
    const total = 20 * perRound;
    const stream = streamed(room, [total, 10, burst]);
    for (const round of range(20)) {
      for (const n of range(perRound)) room.send(String(round * perRound + n));
      await until("the link carries this round", () => messages(room).length > round * perRound);
      proxy.cut();
    }
    await until("all has come", () => stream.ended && messages(room).length >= total);
    assert.deepEqual([stream.chunks, messages(room).map(Number)], [range(total), range(total)]);
    assert.deepEqual([(await room.call("about")).start, room.closes], [start, []]);
  });

  test("a slow host holds up its own clients alone, and a client that does not read is closed", async (t) => {
    const world = await World.ofTest(t, ["limits.socket_idle_timeout_ms=4000", "limits.longpoll_window_ms=1000"]);
    const hosting = await world.host(FILE);
    const neighbour = await world.ready("room", "neighbour");
    const sender = await rawClient(`${world.server.ws}/agents/room/slow`);
    const before = residentKiB(world.server.process.pid);
    const [count, bytes] = [sized(600, 1_000), 100_000];
    for (const n of range(count)) {
      sender.send(`gated ${n} ${"x".repeat(bytes)}`);
      if (n % 50 === 0) await sleep(1);
    }
    // Longer than a socket may be silent.
    await sleep(6_000);
    const grown = residentKiB(world.server.process.pid) - before;
    assert.ok(
      grown < 32 * 1024 && count * bytes - sender.bufferedAmount < 50e6,
      `the node grew by ${grown} KiB, ${sender.bufferedAmount} bytes wait`,
    );
    const times = [];
    for (const _ of range(5)) {
      const asked = Date.now();
      await exchange(neighbour, "hi");
      times.push(Date.now() - asked);
    }
    assert.ok(times.sort((a, b) => a - b)[2] < promised(50), `the neighbour took ${times} ms`);
    hosting.signal("SIGUSR2");
    await until("all is answered", () => sender.heard.length === count || sender.code, 120_000);
    assert.deepEqual(sender.heard.map(Number), range(count));
    const deaf = await rawClient(`${world.server.ws}/agents/room/neighbour?_pk=deaf`);
    deaf.pause();
    deaf.send("flood");
    const alive = setInterval(() => deaf.pong(), 500);
    world.atEnd(() => clearInterval(alive));
    await world.logged("closed deaf 1013");
    assert.equal(await exchange(neighbour, "still here"), "still here");
  });
});
