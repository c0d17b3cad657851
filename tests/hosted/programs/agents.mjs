// Agents that the tests talk to.

import { Agent, callable, getCurrentAgent } from "muster-agents";

export { ChatAgent } from "./chat-agent.mjs";

const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** Counts, and lets clients do so. */
export class Counter extends Agent {
  initialState = { count: 0 };

  add(by = 1) {
    this.setState({ count: this.state.count + by });
    return this.state.count;
  }

  nothing() {}

  fail() {
    throw new Error("it cannot be done");
  }

  async slow(ms) {
    await sleep(ms);
    return `after ${ms}`;
  }

  async spell(stream, text, pause = 0) {
    for (const letter of text) {
      stream.send(letter);
      if (pause > 0) await sleep(pause);
    }
    stream.end(text.length);
  }

  whoAsks() {
    return getCurrentAgent().connection?.id;
  }

  notForClients() {}

  validateStateChange(next) {
    if (typeof next.count !== "number") throw new Error("a count is a number");
  }

  onStateChanged(state, source) {
    if (state.count === 1_000) this.broadcast(`a thousand, by ${source === "server" ? source : "a client"}`);
  }

  static {
    for (const method of ["add", "nothing", "fail", "slow", "whoAsks"]) callable()(this.prototype[method]);
    callable({ streaming: true })(this.prototype.spell);
  }
}

/** Takes its time to greet, then says everything back. */
export class Slow extends Agent {
  initialState = {};

  async onConnect(connection) {
    await sleep(6_000);
    connection.send("welcome");
  }

  onMessage(connection, message) {
    connection.send(message);
  }
}

/** Says everything back; tells when it was started, and what it knows of its clients. */
export class Echo extends Agent {
  static options = { sleepAfterMs: 1_000 };

  onStart() {
    this.startedAt = Date.now();
  }

  getConnectionTags(connection, { request }) {
    return new URL(request.url).searchParams.getAll("tag");
  }

  shouldConnectionBeReadonly(connection, { request }) {
    return new URL(request.url).searchParams.has("readonly");
  }

  shouldSendProtocolMessages(connection, { request }) {
    return !new URL(request.url).searchParams.has("raw");
  }

  onConnect(connection) {
    connection.setState({ since: Date.now() });
  }

  async onMessage(connection, message) {
    if (typeof message !== "string") return connection.send(message);
    const [word, argument] = message.split(" ");
    if (word === "wait") await sleep(Number(argument));
    if (word === "die") process.kill(process.pid, "SIGKILL");
    if (word === "throw") throw new Error("a secret");
    if (word === "keep") await this.keepAlive();
    if (word === "all") return this.broadcast(message, [connection.id]);
    if (word === "tagged") {
      for (const other of this.getConnections(argument)) other.send(message);
      return undefined;
    }
    if (word === "about")
      return connection.send(
        JSON.stringify({ startedAt: this.startedAt, tags: connection.tags, state: connection.state, pid: process.pid }),
      );
    return connection.send(message);
  }

  onClose(connection, code, reason, wasClean) {
    console.log(`closed ${code} ${reason} ${wasClean}`);
  }

  write(value) {
    this.setState(value);
  }

  async onRequest(request) {
    const { pathname } = new URL(request.url);
    if (pathname.endsWith("/parts")) {
      const parts = async function* () {
        for (let n = 0; n < 4; n += 1) {
          yield new TextEncoder().encode(`part ${n} ü\n`);
          await sleep(500);
        }
      };
      return new Response(ReadableStream.from(parts()), { headers: { "content-type": "text/plain" } });
    }
    if (pathname.endsWith("/throw")) throw new Error("a secret");
    const headers = {
      "x-method": request.method,
      "x-saw": request.headers.get("x-api-key") ?? "nothing",
      "set-cookie": "a=1",
    };
    return new Response(await request.arrayBuffer(), { status: 201, headers });
  }

  static {
    callable()(this.prototype.write);
  }
}
