#!/usr/bin/env node
// The `muster-agents` command. It hosts a Cloudflare Workers project or the agents that a file exports, or checks a
// worker.
//
// When it hosts agents, this process connects to the Muster server and runs named instances of the agents' classes. The
// process is then called the host. A parked task is a task that waits without a worker.

import { parseArgs } from "node:util";
import { VERSION } from "./client/http/version.js";
import { hostFile, loadFile } from "./hosted/agent-file.js";
import { errorText } from "./hosted/encoding.js";
import type { Host } from "./hosted/host.js";
import type { Fetch, Server } from "./hosted/project/server.js";
import { containUncaughtErrors } from "./hosted/uncaught.js";

const USAGE = `Hosts agents. MUSTER_URL and MUSTER_KEY come from the environment or ./.env.

  muster-agents         run the project in this folder's wrangler.jsonc or wrangler.toml
  muster-agents FILE    host the agents that a JavaScript or TypeScript file exports
  muster-agents check   check whether new code can continue parked tasks (see check --help)

  --listen [HOST:]PORT  address on which to serve the default export (default for a project: 127.0.0.1:8787)
  --slots N             maximum number of instances in memory (default: 10000)
  --public              let anyone access the classes that have no access rule
  --version, --help

For a project:
  --config FILE         path of the configuration file
  --env NAME            environment to select from the configuration
  --bindings FILE       module that exports custom bindings (default: muster.bindings.mjs)
  --prefix NAME         class name prefix, which separates projects that use the same class names
  --sleep-after-ms N    how long an idle object stays in memory (default: 30000)

For a file (its "hostOptions" export is passed to host()):
  --as NAME=CLASS       also host a class under another name (repeatable)`;

const DEFAULT_PORT = 8787;
const PROJECT_OPTIONS = ["config", "env", "bindings", "prefix", "sleep-after-ms"] as const;

function readArguments() {
  const text = { type: "string" } as const;
  const flag = { type: "boolean" } as const;
  const projectOptions = {
    config: { ...text, short: "c" },
    env: { ...text, short: "e" },
    bindings: text,
    prefix: text,
    "sleep-after-ms": text,
  };

  return parseArgs({
    allowPositionals: true,
    options: {
      ...projectOptions,
      as: { ...text, multiple: true },
      slots: text,
      listen: text,
      public: flag,
      version: flag,
      help: { ...flag, short: "h" },
    },
  });
}

type Options = ReturnType<typeof readArguments>["values"];

interface StartedHost {
  host: Host;
  /** The handler for the host's own port, if it has one. */
  fetch?: Fetch;
  port?: number | undefined;
}

function numberOf(options: Options, name: "slots" | "sleep-after-ms"): number | undefined {
  const text = options[name];
  if (text !== undefined && !(Number.isInteger(Number(text)) && Number(text) > 0)) {
    throw new Error(`${name} must be a positive integer`);
  }
  return text === undefined ? undefined : Number(text);
}

/** The modules for Cloudflare projects are imported only here, so that other hosts start faster. */
async function startProject(options: Options, loneFile?: string): Promise<StartedHost> {
  const [{ findConfig, readConfig }, { Project }] = await Promise.all([
    import("./hosted/project/config.js"),
    import("./hosted/project/project.js"),
  ]);
  const file = options.config ?? findConfig();
  if (file && loneFile) {
    throw new Error(
      `${loneFile} must run as part of its Cloudflare project. Omit the file argument, so that ` +
        `muster-agents loads the project from ${file}`,
    );
  }

  if (options.as) {
    throw new Error(
      "--as does not apply to a Cloudflare project. Remove --as, and set the class names in the bindings of " +
        "your Wrangler configuration",
    );
  }

  const { bindings, prefix } = options;
  const environment = (options.env ?? process.env.CLOUDFLARE_ENV) || undefined;
  const config = file ? readConfig(file, environment) : loneFile && { folder: process.cwd(), main: loneFile };
  if (!config) {
    throw new Error(
      "specify exactly one file, or run muster-agents in a folder that has a wrangler.jsonc or wrangler.toml.\n\n" +
        `${USAGE}`,
    );
  }

  const numbers = { slots: numberOf(options, "slots"), sleepAfterMs: numberOf(options, "sleep-after-ms") };
  const isPublic = options.public;
  const project = new Project(config, { environment, bindings, prefix, ...numbers, isPublic, configFile: file });
  return { ...(await project.start()), port: "dev" in config ? config.dev.port : undefined };
}

async function startFile(options: Options, file: string): Promise<StartedHost> {
  const exported = await loadFile(file);
  if (!exported) {
    if (!options.config) {
      console.error(
        `muster-agents: ${file} uses Cloudflare's APIs, so it runs as a Cloudflare project. Muster emulates the ` +
          "Cloudflare Workers runtime. No action is needed",
      );
    }
    return startProject(options, file);
  }

  const misplaced = PROJECT_OPTIONS.find((name) => options[name] !== undefined);
  if (misplaced) throw new Error(`--${misplaced} applies only to a Cloudflare project: omit the file argument`);
  const slots = numberOf(options, "slots");
  const flags = { ...(slots !== undefined && { slots }), ...(options.public && { public: true }) };
  const host = await hostFile(file, exported, options.as ?? [], flags);
  if (options.listen === undefined) return { host };
  return { host, fetch: (await import("./hosted/project/project.js")).fetchOfExport(exported.default) };
}

/**
 * Starts the host's own HTTP server. Another host or program may already be using the default port. In that case, the
 * server listens on any free port.
 */
async function serve(
  { host, fetch, port = DEFAULT_PORT }: StartedHost,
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
  // The listener must stay installed, because under npx Ctrl-C arrives twice, from the terminal and from npm.
  for (const signal of ["SIGTERM", "SIGINT"]) process.on(signal, () => void close());
  // npm runs this command through a shell, and passes signals only to that shell. The shell exits and leaves this
  // process running, so the host also closes when its parent process changes.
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
  if (options.version) return console.log(VERSION);
  if (more.length > 0) throw new Error(`specify exactly one file.\n\n${USAGE}`);

  process.setSourceMapsEnabled(true);
  const started = await (file === undefined ? startProject(options) : startFile(options, file));
  const { host } = started;

  // Keep the process alive after any uncaught exception, even one that cannot be traced to an instance. All application
  // code in this process belongs to agents.
  containUncaughtErrors();
  process.on("uncaughtException", () => undefined);

  // Logging the error of a closed pipe to that pipe would loop forever.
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
