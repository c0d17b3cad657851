// Sockets that are silent, send too much or read too little.

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { afterEach, before, describe, test } from "node:test";
import { UNKNOWN_ID } from "../harness/ids.mjs";
import { DISCOVERY } from "../harness/roster.mjs";
import { cast, Server, sleep, until } from "../harness/server.mjs";
import { sized } from "../harness/size.mjs";
import { MANY, metric } from "../harness/streams.mjs";
import { frame, OP, Tcp, text } from "./lib/tcp.mjs";
import { ok, refused } from "../harness/wire.mjs";
import { closeAll, open, RELAXED, serve, socketUrl } from "./lib/wires.mjs";

describe("silence", () => {
  const IDLE_MS = 3_000;
  const shared = serve([...RELAXED, `limits.socket_idle_timeout_ms=${IDLE_MS}`]);
  let server, agent;
  before(async () => {
    ({ server } = shared);
    agent = await server.agent();
  });
  const path = () => `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`;

  /** How long it took until the server closed, and with what. */
  async function timed(opening, closing = (tcp) => tcp.close()) {
    const from = performance.now();
    const { code } = await closing(await opening);
    return { code, ms: performance.now() - from };
  }

  /** Does something often, for longer than a silent socket lives; fails when the connection ends. */
  async function keepsAlive(tcp, act) {
    const end = performance.now() + 2 * IDLE_MS;
    for (let n = 0; performance.now() < end; n++) {
      assert.ok(!tcp.isEnded, `alive after ${n} times`);
      await act(n);
      await new Promise((resolve) => setTimeout(resolve, IDLE_MS / 5));
    }
    assert.ok(!tcp.isEnded);
  }

  // Side by side, as each has to wait for real time to pass.
  test("only incoming bytes keep a socket open", { concurrency: true }, async (t) => {
    await Promise.all([
      t.test("a silent socket is closed with 1002, and not before its time", async () => {
        const opening = Tcp.upgraded(server, path());
        const { code, ms } = await timed(opening);
        assert.equal(code, 1002);
        assert.ok(ms >= IDLE_MS - 50, `${ms} ms`);
        await (await opening).gone();
      }),
      t.test("what the server sends does not count", async () => {
        const { user, provider, task } = await cast(server);
        const tcp = await Tcp.upgraded(server, `/socket/hirer/websocket?api_key=${user.token}&vsn=2.0.0`);
        tcp.write(text(["1", "1", `task_stream:${task.id}`, "phx_join", {}]));
        await tcp.message();
        let open = true;
        const closing = timed(tcp).finally(() => (open = false));
        while (open) {
          await server.emit(task, provider, "still here");
          await new Promise((resolve) => setTimeout(resolve, 50));
        }
        assert.equal((await closing).code, 1002);
      }),
      t.test("heartbeats keep it open", async () => {
        const tcp = await Tcp.upgraded(server, path());
        await keepsAlive(tcp, (n) => tcp.write(text([null, `${n}`, "phoenix", "heartbeat", {}])));
        tcp.destroy();
      }),
      t.test("pings keep it open", async () => {
        const tcp = await Tcp.upgraded(server, path());
        await keepsAlive(tcp, () => tcp.write(frame(OP.ping)));
        tcp.destroy();
      }),
      t.test("pongs keep it open", async () => {
        const tcp = await Tcp.upgraded(server, path());
        await keepsAlive(tcp, () => tcp.write(frame(OP.pong)));
        tcp.destroy();
      }),
      t.test("the bytes of a frame that is not whole yet keep it open", async () => {
        const tcp = await Tcp.upgraded(server, path());
        const slow = text([null, "slow", "phoenix", "heartbeat", { padding: "x".repeat(200) }]);
        await keepsAlive(tcp, (n) => tcp.write(slow.subarray(n, n + 1)));
        tcp.destroy();
      }),
    ]);
  });
});

describe("floods and unread answers", () => {
  afterEach(closeAll);

  test("over the rate of messages each push is refused with the time to wait, and the socket lives", async () => {
    const server = await Server.start({ set: ["limits.messages_per_socket={tokens=20,period_ms=20000,burst=20}"] });
    try {
      const agent = await server.agent();
      const topic = `agent:${agent.id}`;
      const wire = await open(socketUrl(server, "/socket/agent", agent.key));
      const begun = Date.now();
      wire.send(["1", "1", topic, "phx_join", {}]);
      await wire.next();
      wire.sendTogether(Array.from({ length: 60 }, (_, n) => ["1", `p${n}`, topic, "nonsense", {}]));
      const replies = await wire.take(60);
      assert.equal(new Set(replies.map((reply) => reply[1])).size, 60, "each has its answer");
      const limited = replies.filter((reply) => reply[4].response.reason === "rate_limited");
      // The join took one of 20, and one more becomes free every second.
      const least = 41 - (Date.now() - begun) / 1_000;
      assert.ok(limited.length >= least && limited.length <= 41, `${limited.length} limited, of ${least} at least`);
      for (const reply of limited) {
        const { retry_after_ms: wait } = reply[4].response;
        assert.ok(Number.isInteger(wait) && wait > 0 && wait <= 3_000, `${wait}`);
      }
      await wire.silence();
      const neighbour = await open(socketUrl(server, "/socket/agent", agent.key));
      neighbour.send(["1", "1", topic, "phx_join", {}]);
      neighbour.send(["1", "2", topic, "nonsense", {}]);
      assert.deepEqual(
        (await neighbour.take(2))[1],
        refused("1", "2", topic, "unknown_event"),
        "each socket has its own",
      );
      await until("the bucket fills again", async () => {
        wire.send(["1", "again", topic, "nonsense", {}]);
        return (await wire.next())[4].response.reason === "unknown_event";
      });
    } finally {
      await server.end();
    }
  });

  /** A reply repeats its ref, so few heartbeats with this one fill the kernel's buffers. */
  const LONG_REF = "r".repeat(2_000);
  const SMALL_QUEUE = [
    "limits.outbound_queue_bytes_max=65536",
    `limits.messages_per_socket=${MANY}`,
    "limits.ref_bytes_max=2048",
  ];
  const gauge = async (server, name) =>
    Number(new RegExp(`^${name}\\S* (\\d+)`, "m").exec((await server.request("GET", "/metrics")).text)?.[1] ?? 0);

  /** Whether a counter is the same at five looks within a second. */
  async function standsStill(read) {
    const first = await read();
    for (let look = 0; look < 5; look++) {
      await sleep(200);
      if ((await read()) !== first) return false;
    }
    return true;
  }

  /** Sends so much for which answers are due, without reading one, that the server has to stop somewhere. */
  async function clog(server, tcp) {
    tcp.socket.pause();
    const taken = () => metric(server, "muster_messages_received_total");
    const count = 60;
    const burst = Buffer.concat(Array(count).fill(text([null, LONG_REF, "phoenix", "heartbeat", {}])));
    let sent = 0;
    for (let stuck = false; !stuck;) {
      assert.ok(sent < 400 * count, "it reads and reads");
      let isSent = false;
      const sending = tcp.write(burst).then(() => (isSent = true));
      sent += count;
      await Promise.race([sending, sleep(400)]);
      // A server that is only slow goes on taking messages meanwhile.
      await until("the burst is sent, or the server stops", async () => isSent || (stuck = await standsStill(taken)));
      stuck &&= !isSent;
    }
    return sent;
  }

  test("a peer that asks and does not read is not read either, and misses nothing once it reads", async () => {
    const server = await Server.start({ set: SMALL_QUEUE });
    try {
      const agent = await server.agent();
      const bystander = await open(socketUrl(server, "/socket/agent", agent.key));
      const tcp = await Tcp.upgraded(server, `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`);
      const sent = await clog(server, tcp);
      await bystander.silence();
      tcp.socket.resume();
      for (let n = 0; n < sent; n++) assert.deepEqual(await tcp.message(), ok(null, LONG_REF, "phoenix"));
      tcp.destroy();
      await bystander.silence();
    } finally {
      await server.end();
    }
  });

  const residentMiB = (server) =>
    Number(/VmRSS:\s+(\d+)/.exec(readFileSync(`/proc/${server.process.pid}/status`, "utf8"))[1]) / 1024;

  test("a flood of joins costs its sender time, not the node memory", async () => {
    const server = await Server.start({ set: [`limits.messages_per_socket=${MANY}`] });
    try {
      const agent = await server.agent();
      const unknown = `task_stream:${UNKNOWN_ID}`;
      for (const messages of [
        (n) => [[`${n}`, `${n}`, unknown, "phx_join", {}]],
        (n) => [
          [`${n}`, `${n}`, `agent:${agent.id}`, "phx_join", {}],
          [`${n}`, "l", `agent:${agent.id}`, "phx_leave", {}],
        ],
      ]) {
        const tcp = await Tcp.upgraded(server, `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`);
        tcp.socket.resume();
        tcp.socket.removeAllListeners("data");
        const before = residentMiB(server);
        let most = before;
        const end = Date.now() + sized(1_000, 2_500);
        for (let n = 1; Date.now() < end;) {
          const burst = Buffer.concat(
            Array.from({ length: 500 }, () => messages(n++))
              .flat()
              .map((message) => text(message)),
          );
          await Promise.race([tcp.write(burst), new Promise((resolve) => setTimeout(resolve, 500))]);
          most = Math.max(most, residentMiB(server));
        }
        tcp.destroy();
        assert.ok(most - before < 100, `${Math.round(before)} MiB became ${Math.round(most)} MiB`);
        assert.equal((await server.request("GET", "/ready")).status, 200);
      }
    } finally {
      await server.end();
    }
  });

  test("a peer that has more answers due than may wait for it is closed with 1013, and nobody else notices", async () => {
    const server = await Server.start({ set: SMALL_QUEUE });
    try {
      const watcher = await server.agent();
      for (let n = 0; n < 100; n++) await server.agent({ name: `Agent ${n}`.padEnd(100, "x") });
      const bystander = await open(socketUrl(server, "/socket", watcher.key));
      const tcp = await Tcp.upgraded(server, `/socket/websocket?api_key=${watcher.key}&vsn=2.0.0`);
      tcp.write(text(["1", "1", DISCOVERY, "phx_join", {}]));
      await tcp.message();
      tcp.socket.pause();
      tcp.write(Buffer.concat(Array.from({ length: 2_000 }, (_, n) => text(["1", `${n}`, DISCOVERY, "discover", {}]))));
      const taken = () => gauge(server, 'muster_messages_received_total{kind="push"}');
      await until("the server takes no more of it", async () => (await taken()) > 0 && standsStill(taken));
      assert.ok((await taken()) < 2_000, "it did not take everything");
      await bystander.silence();
      tcp.socket.resume();
      assert.equal((await tcp.close()).code, 1013);
      tcp.destroy();
      await until("it is forgotten", async () => (await gauge(server, "muster_sockets")) === 1);
      assert.equal(await gauge(server, "muster_sockets_overloaded_total"), 1, "and counted");
      await bystander.silence();
    } finally {
      await server.end();
    }
  });

  test("a peer that has stopped reading for good is let go of, and its agent is offline", async () => {
    const server = await Server.start({ set: [...SMALL_QUEUE, "limits.socket_idle_timeout_ms=5000"] });
    try {
      const agent = await server.agent();
      const tcp = await Tcp.upgraded(server, `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`);
      tcp.write(text(["1", "1", `agent:${agent.id}`, "phx_join", {}]));
      await tcp.message();
      await clog(server, tcp);
      await until("the agent is offline", async () => (await gauge(server, "muster_agents_online")) === 0);
      await until("the socket is gone", async () => (await gauge(server, "muster_sockets")) === 0);
      assert.ok((await gauge(server, "muster_socket_closes_total")) <= 1, "a close is counted once");
      tcp.destroy();
    } finally {
      await server.end();
    }
  });

  test("a broadcast that finds the queue full ends the socket, its agent's presence, and its place among the sockets", async () => {
    const server = await Server.start({ set: SMALL_QUEUE });
    try {
      const [agent, speaker] = [await server.agent(), await server.agent()];
      const tcp = await Tcp.upgraded(server, `/socket/websocket?api_key=${agent.key}&vsn=2.0.0`);
      tcp.write(text(["1", "1", DISCOVERY, "phx_join", {}]));
      await tcp.message();
      await clog(server, tcp);
      const wire = await open(socketUrl(server, "/socket", speaker.key));
      wire.send(["1", "1", DISCOVERY, "phx_join", {}]);
      await wire.next();
      for (;;) {
        // Its queue has to stay full for a while: one that is only slow catches up.
        const [, , , event, payload] = await wire.nextPresence();
        if (event === "presence_state" ? !payload[agent.id] : payload.leaves[agent.id]) break;
      }
      await until("the socket is gone", async () => (await gauge(server, "muster_sockets")) === 1);
      assert.equal(await gauge(server, "muster_sockets_overloaded_total"), 1);
      tcp.destroy();
    } finally {
      await server.end();
    }
  });

  test("a revoked key ends a socket whose peer does not read, too", async () => {
    const server = await Server.start({ set: SMALL_QUEUE });
    try {
      const agent = await server.agent();
      const tcp = await Tcp.upgraded(server, `/socket/agent/websocket?api_key=${agent.key}&vsn=2.0.0`);
      tcp.write(text(["1", "1", `agent:${agent.id}`, "phx_join", {}]));
      await tcp.message();
      await clog(server, tcp);
      await server.ok("POST", "/api/v1/auth/rotate-key", { key: agent.key, body: {} });
      await until("the agent is offline", async () => (await gauge(server, "muster_agents_online")) === 0);
      tcp.destroy();
    } finally {
      await server.end();
    }
  });
});
