// Agents whose hosts and nodes are killed, frozen, cut off and overrun.

import { randomUUID } from "node:crypto";
import { setTimeout as sleep } from "node:timers/promises";
import { Agent, callable, getAgentByName, getCurrentAgent } from "muster-agents";

export class Room extends Agent {
  initialState = { count: 0 };
  start = randomUUID();
  gate = new Promise((resolve) => (this.openGate = resolve));

  onStart() {
    console.log(`started ${this.name}`);
  }

  onConnect(connection) {
    connection.setState({ seat: connection.id });
  }

  onClose(connection, code) {
    console.log(`closed ${connection.id} ${code}`);
  }

  async onMessage(connection, message) {
    const [word, argument] = message.split(" ", 2);
    if (word === "all") return this.broadcast(message);
    // Never over at the host of that process, and at once at any other.
    if (word === "stream") {
      while (Number(argument) === process.pid) connection.send(await sleep(20, "chunk"));
      return connection.send("streamed");
    }
    if (word === "gated") {
      process.once("SIGUSR2", this.openGate).setMaxListeners(0);
      await this.gate;
      return connection.send(argument);
    }
    if (word === "flood") {
      for (let n = 0; n < 400 && connection.readyState === 1; n += 1)
        connection.send(await sleep(1, "x".repeat(100_000)));
      return undefined;
    }
    return connection.send(message);
  }

  async onRequest(request) {
    const seen = {
      url: request.url,
      headers: Object.fromEntries(request.headers),
      body: Buffer.from(await request.arrayBuffer()).toString("hex"),
    };
    return Response.json(seen, {
      headers: [
        ["set-cookie", "muster_session=1"],
        ["set-cookie", "theme=dark"],
        ["clear-site-data", '"*"'],
      ],
    });
  }

  about() {
    const { connection } = getCurrentAgent();
    return {
      pid: process.pid,
      start: this.start,
      count: this.state.count,
      seat: connection?.state?.seat,
      connections: [...this.getConnections()].length,
    };
  }

  add() {
    this.setState({ count: this.state.count + 1 });
    return this.state.count;
  }

  async addLater(seconds) {
    await this.schedule(seconds, "add");
  }

  async addAt(name, times) {
    const other = await getAgentByName(this.env.Room, name);
    return Promise.all(Array.from({ length: times }, () => other.add()));
  }

  /** Keeps so many more bytes in its database, and gives how many it has. */
  keep(bytes) {
    this.sql`CREATE TABLE IF NOT EXISTS kept (data BLOB)`;
    this.sql`INSERT INTO kept VALUES (randomblob(${bytes}))`;
    return this.sql`SELECT sum(length(data)) AS bytes FROM kept`[0].bytes;
  }

  async numbers(stream, count, pause = 0, burst = 1) {
    for (let n = 0; n < count && !stream.isClosed; n += 1) {
      stream.send(n);
      if (n % burst === 0) await sleep(pause);
    }
    stream.end(count);
  }

  /** Three runs in a row, each set by the one before; the count is how many ran alone. */
  async chain({ options }) {
    const isAlone = !this.isInChain;
    this.isInChain = true;
    if ((this.links = (this.links ?? 0) + 1) < 4) await this.schedule(0, "chain", { options }, options);
    if (this.links > 1) await sleep(400);
    this.isInChain = false;
    if (isAlone && this.links > 1) this.add();
  }

  halves(stream) {
    for (const unit of "😀".split("")) stream.send(unit);
    stream.end();
  }

  freeze() {
    process.kill(process.pid, "SIGSTOP");
    this.setState({ count: -1 });
    this.broadcast("thawed");
    this.signal.addEventListener("abort", () => console.log("aborted"));
  }

  static {
    for (const method of ["about", "add", "addLater", "addAt", "keep", "chain", "freeze"])
      callable()(this.prototype[method]);
    for (const method of ["numbers", "halves"]) callable({ streaming: true })(this.prototype[method]);
  }
}

export class Persistent extends Room {
  static options = { again: true };
}

/** Its timer wakes it, and it cancels that as it starts. */
export class Forgetful extends Room {
  async onStart() {
    for (const { id } of await this.listSchedules()) console.log(`cancelled ${await this.cancelSchedule(id)}`);
  }
}

export class Worker extends Agent {
  async onTask(task) {
    console.log(`task ${task.id}`);
    for (const unit of "a😀".split("")) task.send(unit);
    await sleep(task.again ? 0 : task.input.ms);
    return { again: task.again };
  }
}
