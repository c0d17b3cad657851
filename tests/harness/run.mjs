// Runs files of JavaScript tests, the longest first, and as many at once as keep the cores busy.
//
//   node tests/harness/run.mjs [--serial] [--summary FILE] [postgres:|pooled:]FILE…
//
// `node --test` runs a fixed number at once, which either leaves cores idle beside files that wait or starves the others.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { existsSync, mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import os from "node:os";
import path from "node:path";
import { text } from "node:stream/consumers";
import { parseArgs } from "node:util";
import { postgresPlaces } from "../chaos/services.mjs";
import { NODE } from "./javascript.mjs";
import { binary } from "./server.mjs";
import { sized } from "./size.mjs";
import { createStoreTemplate } from "./store-template.mjs";

const { values, positionals } = parseArgs({
  options: { serial: { type: "boolean" }, summary: { type: "string" } },
  allowPositionals: true,
});

const CORES = Number(process.env.TEST_CORES ?? os.availableParallelism());
const FILES_AT_ONCE_MAX = values.serial ? 1 : Math.min(4 * CORES, 16);
const ON_POSTGRES = /^(postgres|pooled):/;
/** Node cannot read the CPU time of a child, and a shell can. */
const TIMED = '"$@" 2>&1; status=$?; times >&2; exit $status';
/** The files that may install from a registry. */
const INSTALLS = /package|^tests\/(deploy|manual)\//;
/** What is expected of a file that times.txt does not list. */
const SHORT_FILE = { seconds: 5, cpu: 2 };

const runFolder = mkdtempSync(path.join(os.tmpdir(), "muster-run-"));
const outcomesFile = (name) => path.join(runFolder, encodeURIComponent(name));

const sum = (numbers) => numbers.reduce((total, number) => total + number, 0);

function expectedTimes() {
  const rows = readFileSync(new URL("times.txt", import.meta.url), "utf8").matchAll(/^ *(\d+) +(\d+) +(\S+)$/gm);
  return new Map([...rows].map(([, seconds, cpu, name]) => [name, { seconds: Number(seconds), cpu: Number(cpu) }]));
}

function commandOf(name) {
  const file = name.replace(ON_POSTGRES, "");
  const command = [
    ...NODE,
    "--test",
    // A socket that a failed test left open must not keep its file from ending.
    "--test-force-exit",
    `--import=${new URL("blocking-output.mjs", import.meta.url)}`,
    // Building and installing packages takes longer on a busy machine.
    `--test-timeout=${sized(file.includes("package") ? 1_500_000 : 600_000, 3_600_000)}`,
    ...["--test-reporter=spec", "--test-reporter-destination=stdout"],
    `--test-reporter=${path.join(import.meta.dirname, "outcomes.mjs")}`,
    "--test-reporter-destination=stdout",
    file,
  ];
  if (name.startsWith("pooled:")) command.unshift(process.execPath, path.join(import.meta.dirname, "pooled.mjs"));
  if (ON_POSTGRES.test(name)) command.unshift(path.join(path.dirname(binary()), "muster-test-postgres"));
  return command;
}

function environmentOf(name, range) {
  const env = {
    ...process.env,
    // Debian's psql and pg_dump on the PATH are wrappers in Perl, which cost five times what a query does.
    PATH: [...postgresPlaces(), process.env.PATH].join(path.delimiter),
    TEST_OUTCOMES_FILE: outcomesFile(name),
    TEST_PORT_RANGE: `${range}/${FILES_AT_ONCE_MAX}`,
    TEST_POSTGRES_TEMPLATE: path.join(runFolder, "postgres-template"),
  };
  // Reading these certificates triples the start of every Node.js process.
  if (!INSTALLS.test(name)) delete env.NODE_EXTRA_CA_CERTS;
  return env;
}

/** What became of each test of a file: `{ title, verdict, reason }`. */
function outcomesOf(name) {
  if (!existsSync(outcomesFile(name))) return [];
  const lines = readFileSync(outcomesFile(name), "utf8").split("\n");
  return lines.slice(0, -1).map((line) => JSON.parse(line));
}

/** One line about some results, in the columns of the summary of scripts/test. */
function describe(title, results) {
  const total = (field) => sum(results.map((result) => result[field])).toFixed(0);
  const verdict = results.every(({ ok }) => ok) ? "ok" : "FAILED";
  return `${verdict.padEnd(7)} ${total("seconds").padStart(5)} s    ${title} (${total("cpu")} s of CPU)\n`;
}

/** Prints a file's output once it has ended, so that files do not interleave. */
async function resultOf(name, child) {
  const begun = performance.now();
  const [output, times, [code]] = await Promise.all([text(child.stdout), text(child.stderr), once(child, "exit")]);
  const seconds = (performance.now() - begun) / 1_000;
  const durations = [...times.matchAll(/(\d+)m(\d+)[.,](\d+)s/g)];
  const cpu = sum(durations.map(([, minutes, whole, part]) => 60 * minutes + Number(`${whole}.${part}`)));
  const outcomes = outcomesOf(name);
  const result = { name, ok: code === 0 && outcomes.length > 0, seconds, cpu, output, outcomes };
  process.stdout.write(`\n${describe(name, [result])}${output}`);
  return result;
}

/** The files that run, by the number of their range of ports. */
const running = new Map();

function start({ name, seconds, cpu }) {
  let range = 0;
  while (running.has(range)) range++;
  // Linux can share the cores by session, and then a file with many threads does not starve one with few.
  const child = spawn("bash", ["-c", TIMED, "bash", ...commandOf(name)], {
    env: environmentOf(name, range),
    detached: true,
    stdio: ["ignore", "pipe", "pipe"],
  });
  const result = resultOf(name, child).finally(() => running.delete(range));
  running.set(range, { pid: child.pid, cores: cpu / seconds, result });
  return result;
}

const isFull = () => running.size >= FILES_AT_ONCE_MAX || sum([...running.values()].map(({ cores }) => cores)) >= CORES;

async function runAll(names) {
  const expected = expectedTimes();
  const files = names.map((name) => ({ name, ...(expected.get(name) ?? SHORT_FILE) }));
  const results = [];
  for (const file of files.sort((a, b) => b.seconds - a.seconds)) {
    while (isFull()) await Promise.race([...running.values()].map(({ result }) => result));
    results.push(start(file));
  }
  return Promise.all(results);
}

const excerpt = (text) => (text.length > 800 ? `${text.slice(0, 400)} … ${text.slice(-400)}` : text);

function summaryOf(results) {
  const outcomes = results.flatMap(({ name, outcomes }) => outcomes.map((outcome) => ({ name, ...outcome })));
  const having = (wanted) => outcomes.filter(({ verdict }) => verdict === wanted);
  const counts = ["passed", "failed", "skipped"].map((verdict) => `${having(verdict).length} ${verdict}`).join(", ");
  const skips = having("skipped").map(({ name, title, reason }) => {
    const why = typeof reason === "string" ? reason : "no reason given";
    return `skipped            ${name}: ${title} (${why})\n`;
  });
  const failures = results.filter(({ ok }) => !ok).map((result) => describe(result.name, [result]));
  const causes = having("failed").map(
    ({ title, reason = "" }) => `failed             ${title}: ${excerpt(reason.replace(/\s+/g, " "))}\n`,
  );
  const total = describe(`Summed over ${results.length} files: ${counts}`, results);
  return [total, ...skips, ...failures, ...causes].join("");
}

// A terminal's signals do not reach other sessions.
for (const signal of ["SIGINT", "SIGTERM", "SIGHUP"]) {
  process.on(signal, () => process.exit(128 + os.constants.signals[signal]));
}
process.on("exit", () => {
  for (const { pid } of running.values()) {
    try {
      process.kill(-pid, "SIGTERM");
    } catch {
      // The file has just ended.
    }
  }
  rmSync(runFolder, { recursive: true, force: true });
});

if (positionals.length === 0) throw new Error("no files of tests were named");
if (positionals.length > 1) {
  const template = path.join(runFolder, "store-template");
  await createStoreTemplate(template);
  process.env.TEST_STORE_TEMPLATE = template;
}
const results = await runAll(positionals);
// Once more at the end, where people look.
for (const { name, output } of results.filter(({ ok }) => !ok)) {
  process.stdout.write(`\n${name}\n${output.split("✖ failing tests:").at(-1)}`);
}
if (values.summary) writeFileSync(values.summary, summaryOf(results));
else process.stdout.write(`\n${summaryOf(results)}`);
process.exitCode = results.every(({ ok }) => ok) ? 0 : 1;
