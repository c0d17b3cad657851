// A proxy that makes PostgreSQL seem far away, and counts round trips. It runs in a process of its own, so that the
// delay does not grow when the load generator is busy.

import { fork } from "node:child_process";
import { once } from "node:events";
import net from "node:net";

export class DelayingProxy {
  static async before(databaseUrl) {
    const proxy = new DelayingProxy();
    const url = new URL(databaseUrl);
    proxy.process = fork(import.meta.filename, [url.hostname, url.port], { execArgv: [] });
    [url.port] = await once(proxy.process, "message");
    url.hostname = "127.0.0.1";
    // The proxy reads the messages.
    url.searchParams.set("sslmode", "disable");
    proxy.url = url.href;
    return proxy;
  }

  async #ask(message) {
    this.process.send(message);
    return (await once(this.process, "message"))[0];
  }

  /** Adds this much to every round trip from now on. */
  async setDelay(delayMs) {
    await this.#ask({ delayMs });
  }

  /** The round trips since the last call, and the mean delay that they really had. */
  takeCounts() {
    return this.#ask({});
  }

  close() {
    this.process.kill("SIGKILL");
  }
}

/** Returns a function that takes a connection's bytes, and gives the types of the messages that begin in them. */
function messageTypes({ isClient }) {
  // Only a client's first message has no type. A zero stands in for it.
  let head = Buffer.alloc(isClient ? 1 : 0);
  let toSkip = 0;
  return (bytes) => {
    const data = head.length > 0 ? Buffer.concat([head, bytes]) : bytes;
    let types = "";
    while (toSkip + 5 <= data.length) {
      types += String.fromCharCode(data[toSkip]);
      toSkip += 1 + data.readInt32BE(toSkip + 1);
    }
    head = data.subarray(toSkip);
    toSkip = Math.max(0, toSkip - data.length);
    return types;
  };
}

function serve(host, port) {
  let delayMs = 0;
  let counts = { trips: 0, writes: 0, delayMs: 0 };
  const held = [];

  function release() {
    // Timers count whole milliseconds, so round to the nearest.
    while (held.length > 0 && performance.now() - held[0].sinceMs > delayMs - 0.5) {
      const { database, bytes, sinceMs } = held.shift();
      counts.writes += 1;
      counts.delayMs += performance.now() - sinceMs;
      database.write(bytes);
    }
    if (held.length > 0) setTimeout(release, Math.round(held[0].sinceMs + delayMs - performance.now()));
  }

  function relay(client) {
    const database = net.connect({ host, port, noDelay: true });
    const [requests, answers] = [messageTypes({ isClient: true }), messageTypes({ isClient: false })];
    // Each start-up, Sync or Query gets one ReadyForQuery. Those that are sent before it has come share a round trip.
    let unanswered = 0;
    client.on("data", (bytes) => {
      const count = [...requests(bytes)].filter((type) => "\0SQ".includes(type)).length;
      if (count > 0 && unanswered === 0) counts.trips += 1;
      unanswered += count;
      if (held.push({ database, bytes, sinceMs: performance.now() }) === 1) release();
    });
    database.on("data", (bytes) => {
      unanswered -= answers(bytes).split("Z").length - 1;
      client.write(bytes);
    });
    for (const side of [client, database]) {
      side.on("error", () => undefined).on("close", () => [client, database].forEach((socket) => socket.end()));
    }
  }

  process.on("disconnect", () => process.exit());
  process.on("message", (message) => {
    delayMs = message.delayMs ?? delayMs;
    process.send({ trips: counts.trips, delayMs: counts.delayMs / counts.writes });
    counts = { trips: 0, writes: 0, delayMs: 0 };
  });
  const server = net.createServer({ noDelay: true }, relay);
  server.listen(0, "127.0.0.1", () => process.send(server.address().port));
}

if (process.argv[1] === import.meta.filename) serve(process.argv[2], Number(process.argv[3]));
