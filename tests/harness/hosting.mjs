// Processes that host agents, and clients of these.

import { spawn } from "node:child_process";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { AgentClient } from "agents/client";
import WebSocket from "ws";
import { NODE } from "./javascript.mjs";
import { until } from "./server.mjs";

const here = path.dirname(fileURLToPath(import.meta.url));
export const library = path.join(here, "../../sdk/typescript/dist/cli.js");

/** A host bundles its code first, which takes seconds of CPU, often beside the load of its own test. */
const START_MS = 120_000;

/**
 * A process with the agents of a file in tests/hosted/programs, or any `command` that prints "hosting …" when it is ready.
 * The file's classes are public, unless `closed` is set.
 */
export class Hosting {
  static async start(server, agent, { file = "agents.mjs", args = [], env = {}, command, cwd, closed } = {}) {
    const hosting = new Hosting();
    hosting.logs = "";
    const flags = closed ? [] : ["--public"];
    const [program, ...first] = command ?? [...NODE, library, path.resolve(here, "../hosted/programs", file), ...flags];
    hosting.process = spawn(program, [...first, ...args], {
      cwd,
      env: { PATH: process.env.PATH, MUSTER_URL: server.url, MUSTER_KEY: agent.key, ...env },
      stdio: ["ignore", "pipe", "pipe"],
    });
    hosting.exited = new Promise((resolve) => hosting.process.on("close", (code, signal) => resolve({ code, signal })));
    hosting.process.on("error", (error) => (hosting.logs += error.message));
    for (const stream of [hosting.process.stdout, hosting.process.stderr])
      stream.on("data", (data) => (hosting.logs += data));
    let gone = false;
    hosting.exited.then(() => (gone = true));
    const isHosting = () => {
      if (gone) throw new Error(`the host ended: ${hosting.logs}`);
      return hosting.logs.includes("hosting ");
    };
    await until("it hosts", isHosting, START_MS).catch(async (error) => {
      await hosting.kill();
      throw error;
    });
    return hosting;
  }

  /** The project in a folder, with its own port at `url`. */
  static startProject(server, agent, cwd, { port = 0, runtime = process.execPath, ...options } = {}) {
    return Hosting.start(server, agent, { command: [runtime, library, "--listen", String(port)], cwd, ...options });
  }

  get url() {
    return /^serving (\S+)/m.exec(this.logs)[1];
  }

  signal(name) {
    this.process.kill(name);
  }

  /** SIGTERM, and waits for the orderly end. */
  async stop() {
    this.signal("SIGTERM");
    return this.exited;
  }

  async kill() {
    this.signal("SIGKILL");
    return this.exited;
  }
}

/** The options of a client that answers no ping, so that the server takes its socket for dead. */
export const DEAD_SOCKET = {
  WebSocket: class extends WebSocket {
    constructor(url, protocols) {
      super(url, protocols, { autoPong: false });
    }
  },
};

/** A client of a hosted agent that notes all it hears. */
export function client(server, agent, name, { Client = AgentClient, ...options } = {}) {
  const connected = new Client({
    agent,
    name,
    host: `127.0.0.1:${server.port}`,
    protocol: "ws",
    WebSocket,
    ...options,
  });
  connected.heard = [];
  connected.closes = [];
  connected.addEventListener("message", ({ data }) => connected.heard.push(data));
  connected.addEventListener("close", ({ code, reason }) => connected.closes.push([code, reason]));
  connected.addEventListener("error", () => undefined);
  return connected;
}

/** The frames of the SDK among what a client has heard, by type. */
export const frames = ({ heard }) =>
  heard.flatMap((text) => (typeof text === "string" && text.startsWith('{"type":"') ? [JSON.parse(text).type] : []));

/** What an agent's code has sent it. */
export const messages = ({ heard }) =>
  heard.filter((text) => typeof text !== "string" || !/^\{"type":"(cf_|rpc)/.test(text));
