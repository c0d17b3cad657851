// Reads a Cloudflare project's wrangler.jsonc, wrangler.json or wrangler.toml, and its secrets files.

import { existsSync, statSync } from "node:fs";
import path from "node:path";
import { parse as parseDotenv } from "dotenv";
import { expand } from "dotenv-expand";
import { type ParseError, parse as parseJsonc, printParseErrorCode } from "jsonc-parser";
import { parse as parseToml } from "smol-toml";
import { readText } from "../../client/http/env-file.js";
import { isPlain } from "../clone.js";
import { errorText } from "../encoding.js";

const CONFIG_FILE_NAMES = ["wrangler.json", "wrangler.jsonc", "wrangler.toml"];
/** The keys that a named environment inherits from the top level. Variables and bindings are not inherited. */
const INHERITED_KEYS = [
  "main",
  "build",
  "assets",
  "migrations",
  "exports",
  "rules",
  "alias",
  "tsconfig",
  "triggers",
  "dev",
  "compatibility_date",
  "compatibility_flags",
];

type ValueRule = [expected: string, fits: (value: unknown) => boolean];

const TEXT: ValueRule = ["a string", (value) => typeof value === "string"];
const oneOf = (...values: unknown[]): ValueRule => [`one of ${values.join(", ")}`, (value) => values.includes(value)];
const isPatterns = (value: unknown) => Array.isArray(value) && value.every((pattern) => /^!?\//.test(String(pattern)));
const ASSET_KEYS = new Map<string, ValueRule>([
  ["directory", TEXT],
  ["binding", TEXT],
  ["html_handling", oneOf("auto-trailing-slash", "force-trailing-slash", "drop-trailing-slash", "none")],
  ["not_found_handling", oneOf("single-page-application", "404-page", "none")],
  [
    "run_worker_first",
    [
      "true, false or a list of patterns that begin with / or !/",
      (value) => typeof value === "boolean" || isPatterns(value),
    ],
  ],
]);

export interface AssetsConfig {
  directory?: string;
  binding?: string;
  html_handling?: "auto-trailing-slash" | "force-trailing-slash" | "drop-trailing-slash" | "none";
  not_found_handling?: "single-page-application" | "404-page" | "none";
  run_worker_first?: boolean | string[];
}

export interface Migration {
  new_classes?: string[];
  new_sqlite_classes?: string[];
  renamed_classes?: { from: string; to: string }[];
  transferred_classes?: { from: string; from_script: string; to: string }[];
  deleted_classes?: string[];
}

export interface Config {
  /** The project's folder, to which the other paths are relative. */
  folder: string;
  main: string;
  name?: string;
  vars?: Record<string, unknown>;
  secrets?: { required?: string[] };
  durable_objects?: { bindings?: { name: string; class_name: string; script_name?: string }[] };
  migrations?: Migration[];
  exports?: Record<string, { type?: string; state?: string; renamed_to?: string }>;
  kv_namespaces?: { binding: string; id?: string }[];
  services?: { binding: string; service: string; entrypoint?: string; props?: unknown }[];
  assets?: AssetsConfig;
  rules?: { type: string; globs: string[] }[];
  alias?: Record<string, string>;
  define?: Record<string, string>;
  tsconfig?: string;
  triggers?: { crons?: string[] };
  queues?: { consumers?: unknown[] };
  dev?: { port?: number };
  compatibility_date?: string;
  compatibility_flags?: string[];
}

export const findConfig = (): string | undefined => CONFIG_FILE_NAMES.find((name) => existsSync(name));

function parse(file: string): unknown {
  const text = readText(file);
  if (file.endsWith(".toml")) return parseToml(text);
  const errors: ParseError[] = [];
  const parsed: unknown = parseJsonc(text, errors, { allowTrailingComma: true });
  if (errors[0]) {
    throw new Error(
      `${printParseErrorCode(errors[0].error)} in line ${text.slice(0, errors[0].offset).split("\n").length}`,
    );
  }

  return parsed;
}

function selectEnvironment(all: Record<string, unknown>, environment: string | undefined): Record<string, unknown> {
  const { env, ...top } = all;
  if (environment === undefined) return top;
  const chosen = isPlain(env) && env[environment];
  if (!isPlain(chosen)) throw new Error(`the configuration has no environment ${environment}`);
  const name = `${typeof top.name === "string" ? top.name : "worker"}-${environment}`;
  return {
    ...Object.fromEntries(Object.entries(top).filter(([key]) => INHERITED_KEYS.includes(key))),
    name,
    ...chosen,
  };
}

function checkList(key: string, list: unknown, fields: string[]): void {
  const fits = (entry: unknown) => isPlain(entry) && fields.every((field) => typeof entry[field] === "string");
  if (list !== undefined && !(Array.isArray(list) && list.every(fits))) {
    throw new Error(`${key} must be a list of objects${fields.length > 0 ? ` with ${fields.join(" and ")}` : ""}`);
  }
}

/**
 * Validates `assets` strictly. A project may check access to its files in its default export, and a mistake in `assets`
 * could let requests bypass that check.
 */
function checkAssets(assets: unknown = {}): void {
  if (!isPlain(assets)) throw new Error("assets must be an object");
  for (const [key, value] of Object.entries(assets)) {
    const [expected, fits] = ASSET_KEYS.get(key) ?? ["removed, because it is not a known option", () => false];
    if (!fits(value)) throw new Error(`assets.${key} must be ${expected}`);
  }
}

export function readConfig(file: string, environment?: string): Config {
  try {
    const all = parse(file);
    if (!isPlain(all)) throw new Error("the configuration must be an object");
    const config = { ...selectEnvironment(all, environment), folder: path.resolve(path.dirname(file)) } as Config;
    if (typeof config.main !== "string") throw new Error('"main" must be the path of the entry point');

    checkList("durable_objects.bindings", config.durable_objects?.bindings, ["name", "class_name"]);
    checkList("kv_namespaces", config.kv_namespaces, ["binding"]);
    checkList("services", config.services, ["binding", "service"]);
    checkList("rules", config.rules, ["type"]);
    checkList("migrations", config.migrations, []);
    for (const migration of config.migrations ?? []) {
      checkList("transferred_classes", migration.transferred_classes, ["from", "from_script", "to"]);
    }
    checkAssets(config.assets);
    return config;
  } catch (error) {
    throw new Error(`${file}: ${errorText(error)}`, { cause: error });
  }
}

/**
 * Reads secrets from `.dev.vars`, or else from the `.env` files. Folders are skipped, because `.env` is also a common
 * name for a Python virtual environment.
 */
export function readSecrets(folder: string, environment: string | undefined): Record<string, string> {
  const existing = (...names: string[]) =>
    names.map((name) => path.join(folder, name)).filter((file) => existsSync(file) && !statSync(file).isDirectory());

  const suffix = environment === undefined ? "" : `.${environment}`;
  const [devVars] = existing(`.dev.vars${suffix}`, ".dev.vars");
  const files = devVars ? [devVars] : existing(".env", ".env.local", `.env${suffix}`, `.env${suffix}.local`);
  for (const file of new Set(files)) console.log(`variables from ${path.basename(file)}`);
  const parsed = Object.fromEntries(files.flatMap((file) => Object.entries(parseDotenv(readText(file)))));
  if (devVars) return parsed;

  // dotenv-expand must stay at version 13. Its next version runs `$(…)` in a value as a command, which Wrangler does not.
  const processEnv = { ...process.env, ...parsed } as Record<string, string>;
  return expand({ parsed, processEnv }).parsed ?? {};
}

/**
 * Returns whether the project has opted in to a change in Cloudflare's behaviour. The change applies if the project's
 * compatibility date is `since` or later. A compatibility flag can turn it on or off regardless of the date.
 */
export function hasBehaviour(
  { compatibility_date: date, compatibility_flags: flags = [] }: Config,
  since: string,
  enableFlag: string,
  disableFlag: string,
): boolean {
  return (
    flags.includes(enableFlag) ||
    (!flags.includes(disableFlag) && (date === undefined || new Date(date) >= new Date(since)))
  );
}
