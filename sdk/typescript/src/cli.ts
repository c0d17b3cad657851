#!/usr/bin/env node
// muster-agents FILE: hosts every agent that a file exports.

import { existsSync } from "node:fs";
import { register } from "node:module";
import { pathToFileURL } from "node:url";
import { inspect, parseArgs } from "node:util";
import { type AgentClass, isAgentClass } from "./classes.js";
import { errorText } from "./encoding.js";
import { host, type HostOptions, version } from "./host.js";

const USAGE = `Hosts the agents that a JavaScript or TypeScript file exports.

  MUSTER_URL=https://muster.example MUSTER_KEY=… muster-agents FILE

  --as NAME=CLASS   hosts a class under another name too; may be repeated
  --slots N         instances that may be awake at once (10000)
  --version, --help

The file's export "hostOptions" is passed to host().`;

type Exports = Record<string, unknown> & { hostOptions?: HostOptions; default?: { fetch?: unknown } };

function fail(problem: string): never {
  console.error(`muster-agents: ${problem}`);
  process.exit(1);
}

async function loadFile(file: string): Promise<Exports> {
  if (!existsSync(file)) fail(`there is no file ${file}`);
  process.setSourceMapsEnabled(true);
  register("./loader.js", import.meta.url);
  return (await import(pathToFileURL(file).href).catch((error: unknown) => fail(`${file} does not load: ${inspect(error)}`))) as Exports;
}

function classesOf(exported: Exports, aliases: string[]): Record<string, AgentClass> {
  const classes: Record<string, AgentClass> = {};
  for (const [name, value] of Object.entries(exported)) if (isAgentClass(value)) classes[name === "default" ? value.name : name] = value;
  if (Object.keys(classes).length === 0) fail("the file exports no class that extends Agent");
  for (const alias of aliases) {
    const [name, className = ""] = alias.split("=");
    const Class = classes[className];
    if (!name || !Class) fail(`--as ${alias}: expected NAME=CLASS with one of ${Object.keys(classes).join(", ")}`);
    classes[name] = Class;
  }
  return classes;
}

async function main(): Promise<void> {
  const { values, positionals } = parseArgs({
    allowPositionals: true,
    options: { as: { type: "string", multiple: true }, slots: { type: "string" }, version: { type: "boolean" }, help: { type: "boolean", short: "h" } },
  });
  if (values.help) return console.log(USAGE);
  if (values.version) return console.log(version);
  const [file] = positionals;
  if (file === undefined || positionals.length > 1) fail(`name one file.\n\n${USAGE}`);
  const exported = await loadFile(file);
  if (exported.default?.fetch && !exported.hostOptions) {
    console.error('muster-agents: the default export\'s fetch() is not run. If it checks who may connect, move that to the export "hostOptions".');
  }
  const running = host(classesOf(exported, values.as ?? []), { ...exported.hostOptions, ...(values.slots !== undefined && { slots: Number(values.slots) }) });
  // All code of this process is agents' code, also where an exception has lost its async context. The host logs it.
  process.on("uncaughtException", () => undefined);
  // Logging the failure of a closed pipe to that pipe would never end.
  for (const stream of [process.stdout, process.stderr]) stream.on("error", () => undefined);
  // Not `once`: under npx, Ctrl-C comes from both the terminal and npm.
  for (const signal of ["SIGTERM", "SIGINT"]) process.on(signal, () => void running.close());
  // npm passes a signal to its shell alone, which ends and would leave this host running the old code.
  const parent = process.ppid;
  if (process.env["npm_command"] === "exec") setInterval(() => process.ppid !== parent && void running.close(), 500).unref();
  const [ready] = await Promise.allSettled([running.ready]);
  if (ready.status === "fulfilled") console.log(`hosting ${running.classes.join(", ")}`);
  const [closed] = await Promise.allSettled([running.closed]);
  process.exit(closed.status === "fulfilled" ? 0 : 1);
}

main().catch((error: unknown) => fail(errorText(error)));
