// Starts each system on an empty store, and reads the CPU time of its servers. Workers and callers are not counted.

import { fork } from "node:child_process";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import path from "node:path";
import { Child } from "../../chaos/child.mjs";
import { Citus } from "../../chaos/citus.mjs";
import { forget, runFolder } from "../../chaos/folders.mjs";
import { Loopback } from "../../chaos/network.mjs";
import { listens, Postgres } from "../../chaos/services.mjs";
import { freePort, Server } from "../../harness/server.mjs";
import { warmUp } from "./scenarios.mjs";

const MS_PER_TICK = 10;
/** Settings that lift the rate limits. */
export const UNLIMITED = ["chunks_per_agent", "requests_per_credential", "messages_per_socket"].map(
  (rate) => `limits.${rate}={tokens=100000000,period_ms=1000,burst=100000000}`,
);
/** The graphile-worker stack's connections to PostgreSQL: 10 of the gateway, and 20 of the workers. */
export const STACK_CONNECTIONS = 30;

/** Of a process and of its children, ended or not. */
export function cpuMs(pid) {
  try {
    const ticks = readFileSync(`/proc/${pid}/stat`, "utf8").split(") ")[1].split(" ").slice(11, 15);
    const children = readFileSync(`/proc/${pid}/task/${pid}/children`, "utf8").split(" ").filter(Boolean);
    return [...ticks.map((count) => count * MS_PER_TICK), ...children.map(cpuMs)].reduce((sum, ms) => sum + ms);
  } catch {
    // It has ended since its parent listed it.
    return 0;
  }
}

export class System {
  folder = runFolder("bench");
  #serverPids = [];
  #closers = [];
  /** Gives the workers room for so many tasks at once, where they have less. */
  makeRoom = async () => undefined;

  /** Starts a system with `start`, warms it up, and gives the figures of `scenario`. */
  static async measure(start, scenario) {
    const system = new System();
    try {
      await start(system);
      await warmUp(system);
      return await scenario(system);
    } finally {
      await system.close();
    }
  }

  cpuMs() {
    return this.#serverPids.reduce((sum, pid) => sum + cpuMs(pid), 0);
  }

  /** Counts the CPU time of this process from now on. */
  count(pid) {
    this.#serverPids.push(pid);
  }

  onClose(close) {
    this.#closers.push(close);
  }

  async close() {
    for (const close of this.#closers.reverse()) await close();
    forget(this.folder);
  }

  async fork(file, options) {
    const child = fork(new URL(file, import.meta.url), [JSON.stringify(options)]);
    const onExit = () => {
      throw new Error(`${file} has ended`);
    };
    child.on("exit", onExit);
    this.#closers.push(() => child.off("exit", onExit).kill("SIGKILL"));
    await once(child, "message");
    return child;
  }

  async startPostgres() {
    const network = new Loopback();
    this.postgres = await Postgres.start({ host: await network.host("postgres"), network, folder: this.folder });
    this.#closers.push(() => this.postgres.close());
    this.#serverPids.push(this.postgres.child.pid);
    return this.postgres.url;
  }

  async #startRedis(fsync) {
    const port = await freePort();
    const args = [
      "--port",
      port,
      "--bind",
      "127.0.0.1",
      "--dir",
      this.folder,
      "--save",
      "",
      "--appendonly",
      "yes",
      "--appendfsync",
      fsync,
    ];
    const child = new Child({
      name: "redis",
      command: "redis-server",
      args,
      log: path.join(this.folder, "redis.log"),
    });
    this.#closers.push(() => child.end("SIGKILL"));
    this.#serverPids.push(child.pid);
    await child.until("listens", () => listens({ address: "127.0.0.1", port }));
    return { host: "127.0.0.1", port };
  }

  async #startCitus() {
    this.postgres = await Citus.start();
    this.#closers.push(() => this.postgres.close());
    return this.postgres.url;
  }

  /** Starts a node of Muster without workers. `more` holds further settings. */
  async startNode({ more = [], env = {} }) {
    const server = await Server.start({ env, set: [...UNLIMITED, ...more], dataDir: path.join(this.folder, "data") });
    this.#closers.push(() => server.end());
    this.#serverPids.push(server.process.pid);
    return server;
  }

  async startMuster({ onPostgres, onCitus, more = [], env = {} }) {
    if (onPostgres) env.MUSTER_STORE_URL = await this.startPostgres();
    if (onCitus) env.MUSTER_STORE_URL = await this.#startCitus();

    const server = await this.startNode({ more, env });
    const owner = await server.user();
    const worker = await server.agent({ owner, capabilities: ["chat"] });
    await this.fork("muster-worker.mjs", { url: server.ws, key: worker.key, agentId: worker.id });
    this.server = server;
    this.port = server.port;
    this.key = (await server.agent({ owner })).key;
  }

  async startStack({ onPostgres, slots: firstSlots = onPostgres ? 64 : 400 }) {
    const postgresUrl = onPostgres ? await this.startPostgres() : undefined;
    // Beside PostgreSQL, Redis holds only tokens, and runs as people run it.
    const redis = await this.#startRedis(onPostgres ? "everysec" : "always");
    this.port = await freePort();
    const gateway = await this.fork("stack-gateway.mjs", { port: this.port, redis, postgresUrl });
    this.#serverPids.push(gateway.pid);
    // Each idle slot of graphile-worker polls, so it has no more than a scenario needs.
    let slots = 0;
    this.makeRoom = async (tasks) => {
      if (tasks > slots) await this.fork("stack-worker.mjs", { redis, postgresUrl, concurrency: tasks - slots });
      slots = Math.max(slots, tasks);
    };
    await this.makeRoom(firstSlots);
  }
}
