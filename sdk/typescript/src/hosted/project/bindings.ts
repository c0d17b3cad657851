// Fills a Cloudflare project's `env` with its variables and with the bindings that the user supplies, and reports
// missing bindings.

import { existsSync } from "node:fs";
import path from "node:path";
import { pathToFileURL } from "node:url";
import { isPlain } from "../clone.js";
import { env } from "../objects/workers.js";
import { withoutMusterVariables } from "../variables.js";
import { type Config, readSecrets } from "./config.js";

const USER_BINDINGS_FILE = "muster.bindings.mjs";
/** The entries of these configuration sections have a `name` field. Other sections use `binding`. */
const KINDS_WITH_NAME = ["durable_objects", "send_email", "ratelimits", "unsafe", "logfwdr"];

/**
 * The configuration keys that cause no warning. Muster either reads them, or can safely ignore them because they only
 * affect deployment on Cloudflare.
 */
const ACCEPTED_KEYS = new Set([
  "folder",
  "main",
  "name",
  "vars",
  "secrets",
  "migrations",
  "exports",
  "assets",
  "rules",
  "alias",
  "define",
  "tsconfig",
  "triggers",
  "queues",
  "dev",
  "compatibility_date",
  "compatibility_flags",
  "$schema",
  "account_id",
  "observability",
  "workers_dev",
  "preview_urls",
  "route",
  "routes",
  "placement",
  "limits",
  "logpush",
  "minify",
  "keep_names",
  "keep_vars",
  "upload_source_maps",
  "send_metrics",
  "no_bundle",
]);

export const warn = (text: string): void => console.error(`muster-agents: ${text}`);

/**
 * Adds the variables to `env`. If a name is defined more than once, the secrets files win, then `vars`, and then the
 * process's environment.
 */
export function addVariables(config: Config, environment: string | undefined): void {
  const configured = { ...config.vars, ...readSecrets(config.folder, environment) };
  for (const [name, value] of Object.entries(withoutMusterVariables({ ...process.env, ...configured }))) {
    env[name] = value;
    process.env[name] = typeof value === "string" ? value : JSON.stringify(value);
  }
}

/**
 * Adds the bindings from the user's bindings file. The file's default export is either an object of bindings, or a
 * function that takes `env` and returns such an object.
 */
export async function addUserBindings(config: Config, customFile: string | undefined): Promise<void> {
  const file = customFile ?? path.join(config.folder, USER_BINDINGS_FILE);
  if (customFile === undefined && !existsSync(file)) return;
  const { default: exported } = (await import(pathToFileURL(file).href)) as {
    default?: object | ((env: object) => unknown);
  };
  const bindings: unknown = typeof exported === "function" ? await exported(env) : exported;
  if (!isPlain(bindings)) {
    throw new Error(`${file} must have a default export that contains your bindings, such as { AI: … }`);
  }
  Object.assign(env, bindings);
}

function namesIn(section: unknown, field: string): string[] {
  if (isPlain(section) && typeof section[field] === "string") return [section[field]];
  if (!isPlain(section) && !Array.isArray(section)) return [];
  return Object.values(section).flatMap((inner) => namesIn(inner, field));
}

const isEmpty = (section: unknown): boolean =>
  typeof section === "object" && Object.values(section ?? {}).every(isEmpty);

/**
 * Returns a substitute for a binding that Muster does not provide. Calling any of its methods throws, but code that
 * never uses the binding still works.
 */
function unavailable(problem: string): object {
  const throwError = () => {
    throw new Error(problem);
  };

  return new Proxy(
    {},
    {
      get: (target, name): unknown =>
        typeof name === "symbol" || name in target || name === "then" || name === "toJSON"
          ? Reflect.get(target, name)
          : throwError,
    },
  );
}

/** Warns about everything in the configuration that Muster does not provide. */
export function reportMissing(config: Config): void {
  for (const [kind, section] of Object.entries(config).filter(([key]) => !["vars", "define", "alias"].includes(key))) {
    const names = namesIn(section, KINDS_WITH_NAME.includes(kind) ? "name" : "binding");
    if (names.length === 0 && !ACCEPTED_KEYS.has(kind) && !isEmpty(section)) {
      warn(`"${kind}" in the configuration is not used by Muster`);
    }

    for (const name of names) {
      if (env[name] !== undefined && typeof env[name] !== "string") continue;
      const problem =
        `Muster cannot provide the binding ${name} (${kind}). Supply your own implementation in ${USER_BINDINGS_FILE}: ` +
        `export default { ${name}: … }`;
      warn(problem);
      env[name] = unavailable(problem);
    }
  }

  for (const name of config.secrets?.required ?? []) {
    if (env[name] === undefined) warn(`the secret ${name} is not set: put it into .dev.vars or the environment`);
  }

  const transfers = (config.migrations ?? []).flatMap((migration) => migration.transferred_classes ?? []);
  if (transfers.some(({ from, to }) => from !== to)) {
    warn(
      "Muster ignores an entry of `transferred_classes` whose `from` and `to` differ. Transfer the class under its " +
        "old name, and then rename it with `renamed_classes`",
    );
  }

  for (const [name, { renamed_to: to }] of Object.entries(config.exports ?? {})) {
    if (to) {
      warn(
        `the class ${name} was renamed to ${to}: keep ${name} in "exports" of your Wrangler ` +
          "configuration, next to the new name. Muster needs the old name to find the existing data",
      );
    }
  }

  if (config.triggers?.crons?.length) {
    warn("triggers.crons do not run on Muster: use an agent's schedule() or a Durable Object alarm");
  }
  if (config.queues?.consumers?.length) {
    warn("queues.consumers do not run on Muster, so the project's queue() handler is never called");
  }
}
