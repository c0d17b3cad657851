// Starts real nodes on free ports, and speaks to their REST API.

import { execFile, spawn } from "node:child_process";
import { existsSync } from "node:fs";
import { copyFile, mkdtemp, rm } from "node:fs/promises";
import net from "node:net";
import os from "node:os";
import path from "node:path";
import { fileURLToPath } from "node:url";
import { promisify } from "node:util";
import { send } from "./http.mjs";

const root = path.resolve(path.dirname(fileURLToPath(import.meta.url)), "../..");

/** The binary under test: TEST_MUSTER_BIN, or what cargo built last. */
export function binary() {
  const candidates = [
    process.env.TEST_MUSTER_BIN,
    path.join(root, "target/debug/muster"),
    path.join(root, "target/release/muster"),
  ];
  const found = candidates.find((candidate) => candidate && existsSync(candidate));
  if (!found) throw new Error("no muster binary: run cargo build first");
  return found;
}

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** How long a wait may take that has no promise to keep: on a busy machine everything comes, only later. */
export const PATIENCE_MS = 30_000;

/**
 * How long something may take here that Muster promises within `ms`. The promise is for a machine with nothing else to
 * do, and tests share theirs, also with each other. What breaks such a promise takes the minute that an idle socket has,
 * or never comes, so the difference shows all the same.
 */
export const leniently = (ms) => ms * 10;

/** Waits until `check` gives something true; fails after `ms`. The pauses of an async check grow up to `pauseMaxMs`. */
export async function until(what, check, ms = PATIENCE_MS, pauseMaxMs = 100) {
  const begun = Date.now();
  for (;;) {
    const checking = check();
    const value = await checking;
    if (value) return value;
    const waited = Date.now() - begun;
    if (waited > ms) throw new Error(`timed out after ${ms} ms: ${what}`);
    // A hundred requests a second would take half a core from what is waited for.
    await sleep(checking instanceof Promise ? Math.min(10 + waited / 5, pauseMaxMs) : 10);
  }
}

/** Below those that connections get which go out: such a one might take a port before its server listens. Above 10080, which fetch refuses. */
const PORTS = { first: 10_100, count: 22_000 };
/** Files that run at once each have a range of them, so that none takes the port of another's node while that is down. */
const [RANGE, RANGES] = (process.env.TEST_PORT_RANGE ?? "0/1").split("/").map(Number);
const RANGE_SIZE = Math.floor(PORTS.count / RANGES);
const given = new Set();

const isFree = (port) =>
  new Promise((resolve) => {
    const probe = net.createServer();
    probe.on("error", () => resolve(false));
    probe.listen(port, "127.0.0.1", () => probe.close(() => resolve(true)));
  });

/** A port that nobody listens on; each time another. */
export async function freePort() {
  for (;;) {
    const port = PORTS.first + RANGE * RANGE_SIZE + Math.floor(Math.random() * RANGE_SIZE);
    if (given.size === RANGE_SIZE) throw new Error("all ports of this file's range were used");
    if (given.has(port)) continue;
    given.add(port);
    if (await isFree(port)) return port;
  }
}

/** No test needs the machine's certificates, and reading them is a fifth of an unoptimised node's start. */
export const NO_CERTIFICATES = { SSL_CERT_FILE: os.devNull };

let databases = 0;

/** A fresh database in the PostgreSQL server at TEST_MUSTER_STORE_URL; undefined without one. */
export async function freshDatabase() {
  const server = process.env.TEST_MUSTER_STORE_URL;
  if (!server) return undefined;
  const name = `test_${process.pid}_${Date.now()}_${(databases += 1)}`;
  await promisify(execFile)("psql", ["--no-psqlrc", "--quiet", "--command", `CREATE DATABASE ${name}`, server]);
  const url = new URL(server);
  url.pathname = name;
  return url.href;
}

/** The settings of a public marketplace. Most tests need them, because they register agents that have no owner. */
export const MARKETPLACE = ["accounts.open_registration=true", "accounts.new_agents=everybody"];

export class Server {
  /** The node is a public marketplace, unless `closed` asks for the default settings. */
  static async start({ set = [], env = {}, dataDir, port, args = [], closed = false } = {}) {
    const server = new Server();
    server.adminToken = "op_test_operator_token";
    server.ownsDir = !dataDir;
    server.dataDir = dataDir ?? (await mkdtemp(path.join(os.tmpdir(), "muster-test-")));
    server.port = port ?? (await freePort());
    server.url = `http://127.0.0.1:${server.port}`;
    server.ws = `ws://127.0.0.1:${server.port}`;
    const database = await freshDatabase();
    server.presets = closed ? [] : MARKETPLACE;
    server.launch = { set, env: database ? { MUSTER_STORE_URL: database, ...env } : env, args };
    server.logs = "";
    const template = server.ownsDir && !server.launch.env.MUSTER_STORE_URL && process.env.TEST_STORE_TEMPLATE;
    if (template) await copyFile(template, path.join(server.dataDir, "muster.db"));
    await server.#spawn();
    return server;
  }

  async #spawn() {
    const { set, env, args } = this.launch;
    const flags = [...this.presets, ...set].flatMap((setting) => ["--set", setting]);
    const listen = ["--listen", `127.0.0.1:${this.port}`, "--data-dir", this.dataDir];
    this.process = spawn(binary(), ["serve", ...listen, ...flags, ...args], {
      env: { PATH: process.env.PATH, ...NO_CERTIFICATES, MUSTER_ADMIN_TOKEN: this.adminToken, ...env },
      stdio: ["ignore", "pipe", "pipe"],
    });
    this.exited = new Promise((resolve) => this.process.on("exit", (code, signal) => resolve({ code, signal })));
    for (const stream of [this.process.stdout, this.process.stderr]) {
      stream.on("data", (data) => (this.logs += data));
    }
    let gone = false;
    this.exited.then(() => (gone = true));
    await until("the node is ready", async () => {
      if (gone) throw new Error(`the node ended:\n${this.logs}`);
      return (await send(`${this.url}/ready`).catch(() => null))?.status === 200;
    });
  }

  /** Waits for the process to end, and gives { code, signal }. */
  async ends() {
    await until("the node ends", () => this.process.exitCode !== null || this.process.signalCode !== null);
    return this.exited;
  }

  /** SIGTERM, and waits for the orderly end. */
  async stop() {
    this.process.kill("SIGTERM");
    return this.exited;
  }

  /** SIGKILL. */
  async kill() {
    this.process.kill("SIGKILL");
    return this.exited;
  }

  /** Starts again on the same port and folder. */
  async startAgain() {
    await this.#spawn();
    this.restartedAt = Date.now();
  }

  async end() {
    if (this.process.exitCode === null && this.process.signalCode === null) {
      this.process.kill("SIGKILL");
      await this.exited;
    }
    if (this.ownsDir) await rm(this.dataDir, { recursive: true, force: true });
  }

  /** One request; gives { status, headers, body, data, error }. */
  async request(method, target, { key, token, agent, body, headers = {}, raw } = {}) {
    const all = { ...headers };
    if (key) all["x-api-key"] = key;
    if (token) all.authorization = `Bearer ${token}`;
    if (agent) all["x-agent-id"] = agent;
    if (body !== undefined || raw !== undefined) all["content-type"] ??= "application/json";
    const ask = () =>
      send(this.url + target, {
        method,
        headers: all,
        body: raw ?? (body === undefined ? undefined : JSON.stringify(body)),
      });
    // A connection that was kept open may be to the node before its restart: nothing was answered on it.
    const response = await ask().catch((error) => {
      if (Date.now() - (this.restartedAt ?? 0) > 5_000) throw error;
      return ask();
    });
    const { text } = response;
    let parsed = null;
    try {
      parsed = JSON.parse(text);
    } catch {
      // Not every answer is JSON.
    }
    return {
      status: response.status,
      headers: response.headers,
      text,
      body: parsed,
      data: parsed?.data,
      error: parsed?.errors?.[0],
    };
  }

  async ok(method, target, options) {
    const answer = await this.request(method, target, options);
    if (answer.status >= 300) throw new Error(`${method} ${target}: ${answer.status} ${answer.text}`);
    return answer.data;
  }

  /** A user with a token. */
  async user(name = "User") {
    const user = await this.ok("POST", "/api/v1/admin/users", { token: this.adminToken, body: { name } });
    const { token, credential } = await this.ok("POST", `/api/v1/admin/users/${user.id}/tokens`, {
      token: this.adminToken,
      body: {},
    });
    return { ...user, token, credential };
  }

  /** An agent: owned by a user when a user's token is given. Its key may then change the user's rules. */
  async agent({ owner, name = "Agent", capabilities = ["code"], price = "0", more = {} } = {}) {
    Server.counter = (Server.counter ?? 0) + 1;
    const did = `did:test:${process.pid}-${Date.now()}-${Server.counter}`;
    const agent = { name, did, capabilities, pricing_model: "fixed", base_price: price, ...more };
    const path = owner ? "/api/v1/agents" : "/api/v1/agents/register";
    const body = owner ? { agent, rules_scope: true } : { agent };
    const registered = await this.ok("POST", path, { token: owner?.token, body });
    return { ...registered.agent, key: registered.api_key };
  }

  /** The token of a new session of an agent. */
  async session(agent) {
    return (await this.ok("POST", "/api/v1/auth/authenticate", { key: agent.key })).token;
  }

  /** Sets an agent's status, as the operator. */
  async setStatus(agent, status) {
    return this.ok("PUT", `/api/v1/admin/agents/${agent.id}/status`, { token: this.adminToken, body: { status } });
  }

  /** Moves the node's clock forward; needs `drills.enabled=true`. */
  async advanceClock(ms, { purge } = {}) {
    return this.ok("POST", "/api/v1/admin/drills/clock", { token: this.adminToken, body: { advance_ms: ms, purge } });
  }

  /** A task of `client` for `provider`. */
  async task(client, provider, input = {}) {
    const body = { provider_agent_id: provider.id, capability: "code", input };
    return this.ok("POST", "/api/v1/tasks", { key: client.key, body });
  }

  /** Funds the client, and submits a task at the provider's listed price. */
  async paidTask(client, provider) {
    const price = provider.base_price;
    const deposit = { agent_id: client.id, amount: price };
    await this.ok("POST", "/api/v1/admin/ledger/credit", { token: this.adminToken, body: deposit });
    const body = { provider_agent_id: provider.id, capability: "code", price };
    return this.ok("POST", "/api/v1/tasks", { key: client.key, body });
  }

  async emit(task, provider, content, more = {}) {
    return this.request("POST", `/api/v1/tasks/${task.id}/chunk`, { key: provider.key, body: { content, ...more } });
  }
}

/** A user, a client agent of theirs, a provider, and a task between them. */
export async function cast(server) {
  const user = await server.user("Hirer");
  const client = await server.agent({ owner: user, name: "Client" });
  const provider = await server.agent({ name: "Provider" });
  const task = await server.task(client, provider);
  return { user, client, provider, task };
}
