// A folder that `muster init` has set up, and the programs of a library that run in it.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readFile, symlink, writeFile } from "node:fs/promises";
import os from "node:os";
import path from "node:path";
import { after, before } from "node:test";
import { Client } from "muster-agents/client";
import { muster, scratch } from "../../harness/cli.mjs";
import { NODE } from "../../harness/javascript.mjs";
import { inRepository } from "../../harness/manual.mjs";
import { credit } from "../../harness/money.mjs";
import { interpreter } from "../../harness/python.mjs";
import { binary, Server, until } from "../../harness/server.mjs";

export const PYTHON = interpreter("library");
const here = (name) => path.join(import.meta.dirname, name);
/** It ends before the optimising compiler has paid off. */
const IN_JAVASCRIPT = [...NODE, "--no-opt", here("../programs/program.mjs")];
export const COMMANDS = {
  python: [PYTHON, here("../programs/program.py")],
  typescript: IN_JAVASCRIPT,
  hosted: IN_JAVASCRIPT,
  rust: [path.join(process.env.TEST_RUST_AGENTS ?? path.join(path.dirname(binary()), "examples"), "test_library")],
};
/** So that a killed worker's tasks move on at once. */
export const SHORT_GRACE = { set: ["queue.grace_ms=200"] };

export async function collect(items) {
  const all = [];
  for await (const item of items) all.push(item);
  return all;
}

/** The answer's text, once the task has ended. */
export const textOf = async (task) => task.result().then(async () => (await collect(task.textStream())).join(""));
export const partsOf = async (task, type) => (await collect(task.parts())).filter((part) => part.type === type);
export const failureOf = (task) =>
  task.result().then(
    (output) => assert.fail(`it completed with ${output}`),
    (error) => error,
  );
/** The codes of a task's warnings. */
export const warningsOf = async (task) => ((await task.get()).warnings ?? []).map(({ code }) => code);
export const questionOf = (task) => until("a question", async () => (await task.questions())[0]);
export const answer = async (task, value) => task.answer((await questionOf(task)).id, value);

/** A node for the tests around it. Returns a function that opens a project on it. */
export function onNode(set = []) {
  let server;
  before(async () => (server = await Server.start({ set: [...SHORT_GRACE.set, ...set] })));
  after(() => server.end());
  return (t, language) => Project.open(t, server, language);
}

export class Program {
  out = "";
  err = "";

  constructor([command, ...args], cwd, env) {
    const python = { PYTHONPATH: inRepository("sdk/python/src"), PYTHONUNBUFFERED: "1" };
    // Otherwise httpx spends a tenth of the program's start on public certificates. SSL_CERT_FILE takes precedence.
    if (command === PYTHON) python.SSL_CERT_DIR = os.devNull;
    this.process = spawn(command, args, { cwd, env: { PATH: process.env.PATH, ...python, ...env } });
    this.process.stdout.setEncoding("utf8").on("data", (data) => (this.out += data));
    this.process.stderr.setEncoding("utf8").on("data", (data) => (this.err += data));
    this.ended = once(this.process, "close").then(([code]) => (this.code = code));
  }

  get lines() {
    return this.out
      .split("\n")
      .slice(0, -1)
      .map((line) => JSON.parse(line));
  }

  async says(pattern) {
    await until(`${pattern}`, () => pattern.test(this.out + this.err) || this.code !== undefined, 90_000);
    assert.match(this.out + this.err, pattern);
    return this;
  }

  async succeeds() {
    assert.equal(await this.ended, 0, this.err);
    return this;
  }

  kill(signal = "SIGKILL") {
    this.process.kill(signal);
    return this.ended;
  }
}

export class Project {
  programs = [];

  /** An empty folder, which is removed with its programs after the test. */
  static async empty(t) {
    const project = Object.assign(new Project(), { t, home: await scratch() });
    t.after(async () => {
      await Promise.all(project.programs.map((program) => program.kill()));
      if (t.passed === false) project.showErrors(t);
      await project.home.remove();
    });
    return project;
  }

  static async open(t, server, language) {
    const project = Object.assign(await Project.empty(t), { server, language, owner: await server.user() });
    const { code, stderr } = await muster(["init", "--url", server.url, "--token", project.owner.token], {
      cwd: project.home.folder,
    });
    assert.equal(code, 0, stderr);
    const { token } = project.owner;
    const [app] = await server.ok("GET", "/api/v1/apps", { token });
    const end_users = { agent_id: app.end_users.agent_id, targets: ["*"] };
    await server.ok("PATCH", `/api/v1/apps/${app.id}`, { token, body: { end_users } });
    return project.readEnv();
  }

  showErrors(t) {
    for (const { err } of this.programs) t.diagnostic(err.slice(-2_000));
  }

  async readEnv() {
    const lines = (await readFile(this.home.file(".env"), "utf8")).trim().split(/\r?\n/);
    this.env = Object.fromEntries(lines.map((line) => line.split("=")));
    this.client = new Client({ url: this.env.MUSTER_URL, key: this.env.MUSTER_CLIENT_KEY });
    return this;
  }

  /** Gives the agent of its workers money for purchases. */
  async fund(amount) {
    await credit(this.server, await this.server.ok("GET", "/api/v1/agents/me", { key: this.env.MUSTER_KEY }), amount);
  }

  /** For its client, and for the programs that it starts from now on. */
  async useUrl(url) {
    const saved = await readFile(this.home.file(".env"), "utf8");
    await writeFile(this.home.file(".env"), saved.replace(this.env.MUSTER_URL, url));
    return this.readEnv();
  }

  start(command, env) {
    this.programs.push(new Program(command, this.home.folder, env));
    return this.programs.at(-1);
  }

  /** Saves a program in Python or JavaScript, and starts it. */
  async startFile(name, source) {
    this.linked ??= symlink(here("../../node_modules"), this.home.file("node_modules"));
    await Promise.all([this.linked, writeFile(this.home.file(name), source)]);
    return this.start(name.endsWith(".py") ? [PYTHON, name] : [...NODE, name]);
  }

  startWorker({ env, language = this.language, ...settings } = {}) {
    const className = language === "hosted" ? `Of${this.owner.id.slice(-12)}` : undefined;
    return this.start(
      [
        ...COMMANDS[language],
        JSON.stringify({ capability: "script", slots: 10, drainMs: 1_000, className, ...settings }),
      ],
      env,
    );
  }

  async worker(settings) {
    if (this.language === "hosted")
      await this.server.ok("PUT", "/api/v1/agents/me", {
        key: this.env.MUSTER_KEY,
        body: { add_capabilities: ["script"] },
      });
    return this.startWorker(settings).says(/Serving/);
  }

  startCaller(instructions, env) {
    return this.start([...COMMANDS[this.language], JSON.stringify(instructions)], env);
  }

  /** The results of a caller's instructions. */
  async caller(instructions, env) {
    const { lines } = await this.startCaller(instructions, env).succeeds();
    return lines.filter((line) => "result" in line).map(({ result }) => result);
  }

  submit(script, fields) {
    return this.client.submit("script", "hello", { options: script, ...fields });
  }

  get(route, key = this.env.MUSTER_CLIENT_KEY) {
    return this.server.ok("GET", `/api/v1${route}`, { key });
  }

  record(task) {
    return this.get(`/tasks/${task.id}`);
  }

  children(task) {
    return this.get(`/tasks?parent_task_id=${task.id}`);
  }

  parked(task) {
    return until("it is parked", () =>
      this.record(task).then(({ status, waiting_for }) => status === "pending" && waiting_for?.length > 0),
    );
  }

  /** What all programs have noted about these tasks. */
  notes(...tasks) {
    return this.programs
      .flatMap(({ lines }) => lines)
      .filter((line) => tasks.some(({ id }) => id === line.task))
      .map(({ note }) => note);
  }

  noted(task, what, { times = 1, ms } = {}) {
    return until(`the note "${what}"`, () => this.notes(task).filter((note) => note === what).length >= times, ms);
  }
}
