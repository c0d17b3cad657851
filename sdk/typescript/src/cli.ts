#!/usr/bin/env node
// muster-agents: hosts a project for Cloudflare's Workers, or every agent that a file exports; or checks a worker.

import { parseArgs } from "node:util";
import { hostFile, loadFile } from "./hosted/agent-file.js";
import { errorText } from "./hosted/encoding.js";
import { type Host, version } from "./hosted/host.js";
import type { Fetch, Server } from "./hosted/project/server.js";
import { containStrays } from "./hosted/strays.js";

const USAGE = `Hosts agents. MUSTER_URL and MUSTER_KEY come from the environment or ./.env.

  muster-agents         the project of this folder's wrangler.jsonc or wrangler.toml
  muster-agents FILE    the agents that a JavaScript or TypeScript file exports
  muster-agents check   checks a worker's code against parked tasks; see its --help

  --listen [HOST:]PORT  where the default export is served (a project: 127.0.0.1:8787)
  --slots N             instances that may be awake at once (10000)
  --version, --help

For a project:
  --config FILE         another configuration file
  --env NAME            an environment in it
  --bindings FILE       your own bindings (muster.bindings.mjs)
  --prefix NAME         keeps its instances apart from another project's with the same class names
  --sleep-after-ms N    how long an idle object stays in memory (30000)

For a file, whose export "hostOptions" is passed to host():
  --as NAME=CLASS       hosts a class under another name too; may be repeated`;

const DEFAULT_PORT = 8787;
const PROJECT_OPTIONS = ["config", "env", "bindings", "prefix", "sleep-after-ms"] as const;

function readArguments() {
  const text = { type: "string" } as const;
  const flag = { type: "boolean" } as const;
  const ofProject = {
    config: { ...text, short: "c" },
    env: { ...text, short: "e" },
    bindings: text,
    prefix: text,
    "sleep-after-ms": text,
  };
  return parseArgs({
    allowPositionals: true,
    options: {
      ...ofProject,
      as: { ...text, multiple: true },
      slots: text,
      listen: text,
      version: flag,
      help: { ...flag, short: "h" },
    },
  });
}

type Options = ReturnType<typeof readArguments>["values"];

interface Started {
  host: Host;
  /** What the host's own port serves, if it has one. */
  fetch?: Fetch;
  port?: number | undefined;
}

function numberOf(options: Options, name: "slots" | "sleep-after-ms"): number | undefined {
  const text = options[name];
  if (text !== undefined && !(Number.isInteger(Number(text)) && Number(text) > 0))
    throw new Error(`${name} must be a positive integer`);
  return text === undefined ? undefined : Number(text);
}

/** A project's modules are loaded only here, so that other hosts start sooner. */
async function startProject(options: Options, loneFile?: string): Promise<Started> {
  const [{ findConfig, readConfig }, { Project }] = await Promise.all([
    import("./hosted/project/config.js"),
    import("./hosted/project/project.js"),
  ]);
  const file = options.config ?? findConfig();
  if (file && loneFile)
    throw new Error(
      `${loneFile} needs Cloudflare's own classes: run muster-agents without a file, so that ${file} is read`,
    );
  if (options.as)
    throw new Error("--as is for the Agent class of muster-agents; a project names its classes by bindings");
  const { bindings, prefix } = options;
  const environment = (options.env ?? process.env.CLOUDFLARE_ENV) || undefined;
  const config = file ? readConfig(file, environment) : loneFile && { folder: process.cwd(), main: loneFile };
  if (!config)
    throw new Error(`name one file, or run it in a folder with a wrangler.jsonc or wrangler.toml.\n\n${USAGE}`);
  const numbers = { slots: numberOf(options, "slots"), sleepAfterMs: numberOf(options, "sleep-after-ms") };
  const project = new Project(config, { environment, bindings, prefix, ...numbers, bindsExports: !file });
  return { ...(await project.start()), port: "dev" in config ? config.dev.port : undefined };
}

async function startFile(options: Options, file: string): Promise<Started> {
  const exported = await loadFile(file);
  if (!exported) {
    if (!options.config)
      console.error(`muster-agents: ${file} uses Cloudflare's own classes, so it counts as a project`);
    return startProject(options, file);
  }
  const misplaced = PROJECT_OPTIONS.find((name) => options[name] !== undefined);
  if (misplaced) throw new Error(`--${misplaced} is for a project: leave the file out`);
  const host = hostFile(exported, options.as ?? [], numberOf(options, "slots"));
  if (options.listen === undefined) return { host };
  return { host, fetch: (await import("./hosted/project/project.js")).fetchOfExport(exported.default) };
}

/** A second host on the machine takes any free port, unless one was asked for. */
async function serve(
  { host, fetch, port = DEFAULT_PORT }: Started,
  listen: string | undefined,
): Promise<Server | undefined> {
  if (!fetch) return undefined;
  const { parseAddress, Server } = await import("./hosted/project/server.js");
  const server = new Server(fetch, host.tunnels.messageBytesMax);
  const address = parseAddress(listen ?? String(port));
  const url = await server.listen(address).catch((error: NodeJS.ErrnoException) => {
    if (listen !== undefined || error.code !== "EADDRINUSE") throw error;
    return server.listen({ ...address, port: 0 });
  });
  console.log(`serving ${url}`);
  return server;
}

function closeOnSignals(close: () => Promise<void>): void {
  // Not `once`: under npx, Ctrl-C comes from both the terminal and npm.
  for (const signal of ["SIGTERM", "SIGINT"]) process.on(signal, () => void close());
  // npm passes a signal to its shell alone, which ends and would leave this host running the old code.
  const parent = process.ppid;
  if (process.env["npm_command"] === "exec") setInterval(() => process.ppid !== parent && void close(), 500).unref();
}

async function main(): Promise<void> {
  if (process.argv[2] === "check") return (await import("./check/command.js")).check(process.argv.slice(3));
  const {
    values: options,
    positionals: [file, ...more],
  } = readArguments();
  if (options.help) return console.log(USAGE);
  if (options.version) return console.log(version);
  if (more.length > 0) throw new Error(`name one file.\n\n${USAGE}`);
  process.setSourceMapsEnabled(true);
  const started = await (file === undefined ? startProject(options) : startFile(options, file));
  const { host } = started;
  // All code of this process is agents' code, also where an exception has lost its async context.
  containStrays();
  process.on("uncaughtException", () => undefined);
  // Logging the failure of a closed pipe to that pipe would never end.
  for (const stream of [process.stdout, process.stderr]) stream.on("error", () => undefined);
  let server: Server | undefined;
  let closing: Promise<void> | undefined;
  closeOnSignals(() => (closing ??= Promise.resolve(server?.close()).then(() => host.close())));
  const [ready] = await Promise.allSettled([host.ready]);
  if (ready.status === "fulfilled") {
    server = await serve(started, options.listen);
    console.log(`hosting ${host.classes.join(", ") || "no classes"}`);
  }
  const [closed] = await Promise.allSettled([host.closed]);
  process.exit(closed.status === "fulfilled" ? 0 : 1);
}

main().catch((error: unknown) => {
  console.error(`muster-agents: ${errorText(error)}`);
  process.exit(1);
});
