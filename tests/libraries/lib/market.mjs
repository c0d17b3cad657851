// Agents of different owners for one test, and the programs that run as them. fleet-cases.mjs describes those programs.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import path from "node:path";
import { Client } from "muster-agents/client";
import { NODE } from "../../harness/javascript.mjs";
import { credit, money } from "../../harness/money.mjs";
import { binary, PATIENCE_MS, until } from "../../harness/server.mjs";
import { Signer } from "../../harness/signer.mjs";
import { Connections } from "../../harness/streams.mjs";
import { Project, PYTHON } from "./project.mjs";

const program = (name) => path.join(import.meta.dirname, "../programs", name);
const RUST_PROGRAMS = process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples");
const COMMANDS = {
  python: [PYTHON, program("fleet.py")],
  typescript: [...NODE, "--no-opt", program("fleet.mjs")],
  rust: [path.join(RUST_PROGRAMS, "test_library"), "fleet"],
};

/** The handler that `Member.submit` addresses. With one slot it parks at every wait, so each case also tests a replay. */
export const PLAN = { task: "plan", slots: 1 };

/** The input that makes a handler run these instructions. */
export const doing = (...script) => ({ script });
export const trying = (...script) => ["try", script];

/** Waits for a task's result. A task that is stuck fails the test with its record. */
export async function resultOf(task) {
  const signal = AbortSignal.timeout(2 * PATIENCE_MS);
  return task.result({ signal }).catch(async (error) => {
    if (!signal.aborted) throw error;
    assert.fail(`the task did not end: ${JSON.stringify([await task.get(), await task.steps()])}`);
  });
}

export const parked = (task) =>
  until("the task is parked", () =>
    task.get().then(({ status, waiting_for, error }) => {
      assert.notEqual(status, "failed", JSON.stringify(error));
      return status === "pending" && waiting_for?.length > 0;
    }),
  );

/** An agent with its own owner. It has no public key until a library or `registerKey` sends one. */
class Member {
  signer = new Signer();
  #submitter;

  constructor(market, owner, { id, did, key }) {
    Object.assign(this, { market, owner, id, did, key, client: new Client({ url: market.server.url, key }) });
  }

  ok(method, route, body) {
    return this.market.server.ok(method, `/api/v1${route}`, { key: this.key, body });
  }

  get(route) {
    return this.ok("GET", route);
  }

  /** Waits until `check` accepts what the route answers, and returns that answer. */
  sees(route, check) {
    return until(`${route}: ${check}`, () => this.get(route).then((data) => check(data) && data));
  }

  /** Returns `[available, escrow]`. */
  money() {
    return money(this.market.server, this);
  }

  registerKey() {
    return this.ok("PUT", `/agents/${this.id}/public_key`, { public_key: this.signer.publicKey });
  }

  start(argument, env) {
    const { project, server, language } = this.market;
    return project.start([...COMMANDS[language], JSON.stringify(argument)], {
      MUSTER_URL: server.url,
      MUSTER_KEY: this.key,
      MUSTER_CLIENT_KEY: this.key,
      MUSTER_SIGNING_KEY: this.signer.seed.toString("base64"),
      ...env,
    });
  }

  worker(...handlers) {
    return this.start({ handlers }).says(/Serving/);
  }

  /** Runs the library's client, and returns the result of each command. */
  async commands(...commands) {
    return (await this.start(commands).succeeds()).lines.map(({ result }) => result);
  }

  /** A second agent of the owner submits the task, because an agent does not claim what it has submitted itself. */
  async submit(...script) {
    const { server } = this.market;
    this.#submitter ??= server.agent({ owner: this.owner }).then(({ key }) => new Client({ url: server.url, key }));
    return (await this.#submitter).submit(PLAN.task, { script });
  }

  /** Runs the instructions in one task of this agent, and returns the result of each. */
  async run(...instructions) {
    return resultOf(await this.submit(["list", ...instructions]));
  }

  async childOf(task) {
    const children = await this.sees(`/tasks?parent_task_id=${task.id}`, (found) => found.length > 0);
    assert.equal(children.length, 1);
    return this.client.task(children[0].id);
  }
}

export class Market {
  connections = new Connections();

  static async open(t, server, language) {
    const market = Object.assign(new Market(), { t, server, language, project: await Project.empty(t) });
    t.after(() => market.connections.close());
    return market;
  }

  async member({ funds, capabilities = [PLAN.task], price = "0", name, more } = {}) {
    const owner = await this.server.user();
    const agent = await this.server.agent({ owner, capabilities, price, name, more });
    if (funds) await credit(this.server, agent, funds);
    return new Member(this, owner, agent);
  }

  /** A member with a balance of 20, whose `process` serves these handlers. */
  async serving(...handlers) {
    const capabilities = handlers.flatMap(({ task }) => task ?? []);
    const member = await this.member({ funds: "20", ...(capabilities.length > 0 && { capabilities }) });
    return Object.assign(member, { process: await member.worker(...handlers) });
  }

  openGate(name) {
    return writeFile(this.project.home.file(name), "");
  }

  notes(...tasks) {
    return this.project.notes(...tasks);
  }

  noted(task, note) {
    return this.project.noted(task, note);
  }
}
