// Determines a Cloudflare project's Durable Object classes, and the names under which Muster stores their instances.

import { toKebabCase } from "../names.js";
import type { Config } from "./config.js";

/** The name by which a migration refers to all of a project's KV namespaces, as if they were a class. */
export const KV_NAMESPACES = "KV_NAMESPACES";

/**
 * Returns the stored name of the class whose instances are the project's KV namespaces. The class is named after the
 * project that created it.
 */
export function kvClassOf({ name = "worker", migrations = [] }: Config): string {
  const transfers = migrations.flatMap((migration) => migration.transferred_classes ?? []);
  const firstTransfer = transfers.find(({ from, to }) => from === KV_NAMESPACES && to === KV_NAMESPACES);
  return `${toKebabCase(firstTransfer?.from_script ?? name)}-kv`;
}

/** The bindings to the project's own classes. */
export function ownBindings({ name, durable_objects: objects }: Config): { name: string; class_name: string }[] {
  return (objects?.bindings ?? []).filter(({ script_name: script }) => script === undefined || script === name);
}

/**
 * Maps each exported class name to the name under which Muster stores the class's data. If a Wrangler migration renames
 * a class, the stored name stays the same, so the class keeps its data.
 */
export function storedClasses(config: Config): Map<string, string> {
  const classes = new Map<string, string>();
  const add = (name: string) => classes.set(name, classes.get(name) ?? toKebabCase(name));
  const rename = (from: string, to: string) => classes.set(to, classes.get(from) ?? toKebabCase(from)).delete(from);

  for (const migration of config.migrations ?? []) {
    migration.deleted_classes?.forEach((name) => classes.delete(name));
    migration.renamed_classes?.forEach(({ from, to }) => rename(from, to));
    migration.new_classes?.forEach(add);
    migration.new_sqlite_classes?.forEach(add);
  }

  for (const [name, { type, state = "created", renamed_to: to }] of Object.entries(config.exports ?? {})) {
    if (to) rename(name, to);
    else if (type === "durable-object" && state === "created") add(name);
  }

  for (const binding of ownBindings(config)) add(binding.class_name);
  return classes;
}

/** Returns the stored names of the classes that the configuration has deleted, and has not created again. */
export function deletedClasses(config: Config): string[] {
  const { migrations = [], exports = {} } = config;
  const deleted = new Set<string>();
  for (const [index, migration] of migrations.entries()) {
    if (!migration.deleted_classes) continue;
    const before = storedClasses({ ...config, migrations: migrations.slice(0, index) });
    for (const name of migration.deleted_classes) deleted.add(before.get(name) ?? toKebabCase(name));
  }

  const current = storedClasses(config);
  for (const [name, { state }] of Object.entries(exports)) {
    if (state === "deleted") deleted.add(toKebabCase(name));
  }
  for (const storedName of current.values()) deleted.delete(storedName);
  return [...deleted];
}

/**
 * Returns the error text for a class that is not exported. It suggests an export that differs only in case or
 * separators.
 */
export function notExportedMessage(main: string, name: string, exported: string[]): string {
  const letters = (text: string) => text.toLowerCase().replaceAll(/[-_\s]/g, "");
  const similar = exported.find((other) => other !== name && letters(other) === letters(name));
  const hint = similar === undefined ? "" : `; it exports ${similar}`;
  return `${main} does not export the class ${name}, which the configuration requires${hint}`;
}

/**
 * Throws if two classes have the same stored name. A misspelt class name can look like such a conflict. So every class
 * is first looked up with `classOf`, which throws a clearer error if the class does not exist.
 */
export function checkClasses(storedNames: Map<string, string>, classOf: (name: string) => unknown): void {
  const classes = [...storedNames].map(([name, storedName]) => ({ name, storedName, Class: classOf(name) }));
  for (const { name, storedName, Class } of classes) {
    const other = classes.find((each) => each.storedName === storedName && each.Class !== Class);
    if (other) {
      throw new Error(
        `the class names ${name} and ${other.name} conflict, because they would both be stored as ` +
          `${storedName}; rename the newer class`,
      );
    }
  }
}
