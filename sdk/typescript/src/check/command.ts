// The command `muster-agents check`. It loads a worker's file, replays the parked (waiting) tasks with its handlers
// instead of serving, and prints a report.

import { once } from "node:events";
import { existsSync, realpathSync } from "node:fs";
import { setTimeout as sleep } from "node:timers/promises";
import { pathToFileURL } from "node:url";
import { inspect, parseArgs } from "node:util";
import { MusterError } from "../client/errors.js";
import { installLoader } from "../hosted/loader.js";
import { CHECKING, Worker } from "../worker/worker.js";
import type { Registration } from "../worker/runtime/consumer.js";
import { canonicalName } from "../worker/runtime/pricing.js";
import { ReadOnlyApi } from "./attempt.js";
import type { Verdict } from "./findings.js";
import { Check, type CheckedTask } from "./index.js";

const USAGE = `Replays the parked tasks with a worker's code, and lists the tasks that would diverge.
Steps do not run, but code outside steps does run.

  muster-agents check FILE [-- WORKER ARGUMENTS]

  --added STEP[=JSON]   declare a newly added step, with an optional mock result (repeatable)
  --timeout SECONDS     time limit for checking each task (default: 30)
  --json                print the report as JSON

The exit code is 1 if a task would diverge, and 2 if the check could not run or could read no task.`;

const EXIT_DIVERGES = 1;
const EXIT_CANNOT_CHECK = 2;
/** A file may start several workers together. This is how long to wait for the others after the first has started. */
const OTHER_WORKERS_MS = 100;
/** How long a loaded file may take to start its worker. */
const START_MS = 30_000;
/** The label of each verdict, in the order of the report. */
const VERDICTS: Record<Verdict, string> = {
  diverges: "would diverge",
  unchecked: "not fully checked",
  unserved: "not served",
  resumed: "resumed meanwhile",
  ok: "ok",
};

const usageError = (message: string): MusterError => new MusterError(message, "misuse");

function addedStep(text: string): [string, unknown] {
  const [name = "", ...result] = text.split("=");
  try {
    return [name, JSON.parse(result.join("=") || "null")];
  } catch {
    throw usageError(`the --added value for '${name}' is not JSON: use the form --added STEP=JSON`);
  }
}

function readArguments(args: string[]) {
  const end = args.includes("--") ? args.indexOf("--") : args.length;
  const options = {
    added: { type: "string", multiple: true },
    timeout: { type: "string" },
    json: { type: "boolean" },
    help: { type: "boolean", short: "h" },
  } as const;

  try {
    return { ...parseArgs({ args: args.slice(0, end), allowPositionals: true, options }), rest: args.slice(end + 1) };
  } catch (error) {
    throw usageError((error as Error).message);
  }
}

/**
 * Loads a file and returns the workers that the file starts. They do not really start, because `Worker.run` and
 * `Worker.serve` are replaced with stubs that never return. If the file starts no worker, every worker that has a
 * handler is returned instead.
 */
async function workersOf(file: string, args: string[]): Promise<Worker[]> {
  if (!existsSync(file)) throw usageError(`there is no file named ${file}: check the path`);
  const running = new Set<Worker>();
  const defined = new Set<Worker>();

  const started = new Promise<void>((resolve) => {
    Worker.prototype.run = Worker.prototype.serve = function (this: Worker) {
      running.add(this);
      setTimeout(resolve, OTHER_WORKERS_MS);
      return new Promise(() => {});
    };
  });

  const addHandler = Reflect.get(Worker.prototype, "add") as (...rest: unknown[]) => Worker;
  Worker.prototype.add = function (this: Worker, ...rest: unknown[]) {
    defined.add(this);
    return addHandler.apply(this, rest);
  };

  process.env[CHECKING] = "1";
  // The file must see itself as the main program.
  process.argv = [process.execPath, realpathSync(file), ...args];
  process.setSourceMapsEnabled(true);
  installLoader();

  const loaded = import(pathToFileURL(file).href);
  const idle = (): Promise<unknown> => Promise.race([once(process, "beforeExit"), sleep(START_MS, 0, { ref: false })]);
  await Promise.race([started, loaded.then(idle)]);
  return [...(running.size > 0 ? running : defined)];
}

/** Names the risks that do not affect the exit code. */
function closingLines({ unserved, unchecked }: Record<string, number>, running: number): string[] {
  const lines: string[] = [];
  if (unserved) {
    lines.push(
      `Warning: the new code cannot continue ${unserved} of the parked tasks. Keep an old worker running until they ` +
        "have ended.",
    );
  }
  if (unchecked) {
    lines.push(`Warning: ${unchecked} of the parked tasks could not be fully checked, and may still diverge.`);
  }
  if (running) lines.push(`Warning: running tasks are not checked. The check found ${running}.`);
  return lines;
}

function exitCodeOf(tasks: CheckedTask[]): number {
  if (tasks.some(({ verdict }) => verdict === "diverges")) return EXIT_DIVERGES;
  if (tasks.length > 0 && tasks.every(({ reason }) => reason === "unreadable")) return EXIT_CANNOT_CHECK;
  return 0;
}

function asText(tasks: CheckedTask[], counts: Record<string, number>, running: number): string {
  const idsByFinding = new Map<string, string[]>();
  for (const [verdict, label] of Object.entries(VERDICTS)) {
    for (const { id, capability, problem, advice } of tasks.filter(
      (task) => task.verdict === verdict && task.problem,
    )) {
      const finding = `${capability}: ${label}\n  ${problem}\n  ${advice}`;
      const ids = idsByFinding.get(finding) ?? [];
      ids.push(id);
      idsByFinding.set(finding, ids);
    }
  }

  const findings = [...idsByFinding].map(([finding, ids]) => `${[finding, ...ids].join("\n  ")}\n\n`);
  const summary = Object.entries(VERDICTS).map(([verdict, label]) => `${counts[verdict]} ${label}`);
  const lines = [`${tasks.length} parked: ${summary.join(", ")}`, ...closingLines(counts, running)];
  return findings.join("") + lines.join("\n");
}

/** A worker adds its capabilities to its agent, so an agent without them has not run this program. */
async function warnOfOtherAgent(api: ReadOnlyApi, registrations: Registration[]): Promise<void> {
  const served = registrations
    .map(({ capability }) => canonicalName(capability))
    .filter((name) => !name.startsWith("on:"));
  const agent = await api.request<{ name: string; capabilities: string[] }>("GET", "/api/v1/agents/me");
  if (served.length === 0 || agent.capabilities.some((name) => served.includes(canonicalName(name)))) return;

  console.error(
    `muster-agents: the agent '${agent.name}' has none of this worker's capabilities, so tasks that other users ` +
      "submitted are not checked. Set MUSTER_KEY to the key of your workers.",
  );
}

/** Counts the tasks of these handlers that a worker is running. The check cannot replay them. */
async function countRunning(apis: ReadOnlyApi[], registrations: Registration[]): Promise<number> {
  const served = new Set(registrations.map(({ capability }) => canonicalName(capability)));
  const ids = new Set<string>();
  for (const api of apis) {
    const tasks = await api.list<{ id: string; capability: string }>("/api/v1/tasks?status=in_progress&role=provider");
    for (const { id, capability } of tasks) {
      if (served.has(canonicalName(capability))) ids.add(id);
    }
  }
  return ids.size;
}

async function reportOn(args: string[]): Promise<{ text: string; code: number }> {
  const { values: options, positionals, rest } = readArguments(args);
  if (options.help) return { text: USAGE, code: 0 };
  const [file] = positionals;
  if (!file || positionals.length > 1) throw usageError(`specify exactly one file.\n\n${USAGE}`);

  const timeoutMs = Number(options.timeout ?? 30) * 1000;
  if (!(timeoutMs > 0)) throw usageError("--timeout must be positive");
  const added = new Map(options.added?.map(addedStep));

  const workers = await workersOf(file, rest);
  const registrations = workers.flatMap((worker) => [...worker.registrations.values()]);
  if (registrations.length === 0) {
    throw usageError(
      `${file} has no worker with a handler: pass the file that creates the Worker and registers its handlers`,
    );
  }

  const apis = workers.map((worker) => new ReadOnlyApi(worker.options, "MUSTER_KEY"));
  for (const api of apis) await warnOfOtherAgent(api, registrations);
  const running = await countRunning(apis, registrations);
  const tasks = await new Check(registrations, added, timeoutMs).run(apis);
  const counts = Object.fromEntries(
    Object.keys(VERDICTS).map((verdict) => [verdict, tasks.filter((task) => task.verdict === verdict).length]),
  );
  const text = options.json ? JSON.stringify({ counts, tasks, running }) : asText(tasks, counts, running);
  return { text, code: exitCodeOf(tasks) };
}

/** Runs the command and then ends the process, because a handler may hang. */
export async function check(args: string[]): Promise<void> {
  const print = process.stdout.write.bind(process.stdout);
  // What the worker's code prints goes to stderr, so that stdout has only the report.
  process.stdout.write = process.stderr.write.bind(process.stderr);
  let exitCode: number | undefined;

  // The worker's code may also end the process, and its exit code must not be mistaken for a verdict.
  process.on("exit", () => {
    if (exitCode === undefined) {
      console.error(
        "muster-agents: the program ended before its worker was checked. Make sure that the file does not " +
          "call process.exit() while it loads",
      );
    }
    process.exitCode = exitCode ?? EXIT_CANNOT_CHECK;
  });

  try {
    const { text, code } = await reportOn(args);
    await new Promise((resolve) => print(`${text}\n`, resolve));
    exitCode = code;
  } catch (error) {
    console.error(`muster-agents: ${error instanceof MusterError ? error.message : inspect(error)}`);
    exitCode = EXIT_CANNOT_CHECK;
  }

  process.exit();
}
