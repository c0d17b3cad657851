// Which classes of a project have instances, and under which names Muster stores them.

import { kebab } from "../names.js";
import type { Config } from "./config.js";

/** The bindings to the project's own classes. */
export function ownBindings({ name, durable_objects: objects }: Config): { name: string; class_name: string }[] {
  return (objects?.bindings ?? []).filter(({ script_name: script }) => script === undefined || script === name);
}

/** By exported name. A class that a migration has renamed keeps its first name in Muster, and so its data. */
export function storedClasses(config: Config): Map<string, string> {
  const classes = new Map<string, string>();
  const add = (name: string) => classes.set(name, classes.get(name) ?? kebab(name));
  const rename = (from: string, to: string) => classes.set(to, classes.get(from) ?? kebab(from)).delete(from);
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
  const names = [...classes.values()];
  const twice = names.find((name, place) => names.indexOf(name) !== place);
  if (twice) throw new Error(`two classes of the project would both be stored as ${twice}; rename the newer one`);
  return classes;
}
