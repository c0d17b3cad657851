// What the Rust library exports, by the paths that its users write.
//
// Rustdoc's JSON would need a nightly compiler, so this reads the source. That is formatted: indentation shows the nesting.

import { existsSync, readFileSync } from "node:fs";
import path from "node:path";

/** How the members of each kind of item begin, one level in. */
const MEMBERS = {
  impl: /^ {4}pub (?:const |async )*(?:fn )?(\w+)/gm,
  struct: /^ {4}pub (\w+):/gm,
  enum: /^ {4}([A-Z]\w*)/gm,
  trait: /^ {4}(?:async )?(?:fn|type|const) (\w+)/gm,
};
const BLOCK = /^(?:pub )?(impl|struct|enum|trait)(?:<.*?>)? (\w+)(?![^;{]* for )[^;{]*\{\n([^]*?)^\}/gm;
const ITEM = /^(pub\S* )?(?:const |async )*(?:mod|struct|enum|trait|type|fn|const|static) (\w+)/gm;
/** Such an item stays usable inside the crate, and is promised to nobody. */
const HIDDEN = /^#\[doc\(hidden\)\]\n((?:#.*\n)*)pub /gm;

/** What a `use` names, as `{ name, segments }`: `a::{b, c as d}` names `b` and `d`. */
function importsOf(tree) {
  const prefixes = [[]];
  const imports = [];
  for (const [, text, delimiter] of `${tree},`.matchAll(/([^{},]*)([{},])/g)) {
    const [written, alias] = text.trim().split(" as ");
    const segments = [...prefixes.at(-1), ...written.split("::").filter(Boolean)];
    if (delimiter === "{") {
      prefixes.push(segments);
      continue;
    }
    if (written === "self") segments.pop();
    if (written) imports.push({ name: alias ?? segments.at(-1), segments });
    if (delimiter === "}") prefixes.pop();
  }
  return imports;
}

/** A module with those below it. Its `names` have an `item` that it defines, or the `segments` of one that it imports. */
function readModule(file, folder, parent) {
  const source = readFileSync(file, "utf8").replaceAll(HIDDEN, "$1pub(crate) ");
  const module = { source, parent, children: [], names: new Map(), members: [] };
  const items = new Map();
  for (const [, name] of source.matchAll(/^(?:pub\S* )?mod (\w+);/gm)) {
    const below = path.join(folder, name);
    const child = readModule(existsSync(`${below}.rs`) ? `${below}.rs` : path.join(below, "mod.rs"), below, module);
    module.children.push(child);
    items.set(name, child);
  }
  for (const [, visibility, name] of source.matchAll(ITEM))
    module.names.set(name, { isPublic: visibility === "pub ", item: items.get(name) ?? { members: [] } });
  for (const [, visibility, tree] of source.matchAll(/^(pub\S* )?use ([^;]+);/gm))
    for (const { name, segments } of importsOf(tree)) {
      const isPublic = visibility === "pub ";
      if (isPublic && name === "*") throw new Error(`${file}: name each export instead of \`${tree}\``);
      // A function may have the name of its module, as `retry` has. Paths go through the module.
      const shadowed = module.names.get(name)?.item;
      module.names.set(name, { isPublic, segments, shadowed });
    }
  return module;
}

const rootOf = (module) => (module.parent ? rootOf(module.parent) : module);

/** The item at a path, as seen from a module. One of another crate is undefined. */
function resolve(module, [name, ...rest]) {
  if (!module?.names) return undefined;
  const relative = { crate: rootOf(module), self: module, super: module.parent }[name];
  const { item, segments, shadowed } = module.names.get(name) ?? {};
  const isAnotherCrate = segments?.[0] === name && !shadowed;
  const defined = relative ?? item ?? (rest.length > 0 ? shadowed : undefined);
  const found = defined ?? (segments && !isAnotherCrate ? resolve(module, segments) : undefined);
  return rest.length === 0 ? found : resolve(found, rest);
}

/** An `impl` may be in another module than its type. */
function collectMembers(module) {
  for (const [, kind, name, body] of module.source.matchAll(BLOCK)) {
    const members = [...body.matchAll(MEMBERS[kind])].map(([, member]) => member);
    resolve(module, [name])?.members.push(...members);
  }
  module.children.forEach(collectMembers);
}

function publicPaths(module) {
  const names = [...module.names].filter(([, { isPublic }]) => isPublic).map(([name]) => name);
  return names.flatMap((name) => {
    const item = resolve(module, [name]);
    const below = item?.names ? publicPaths(item) : (item?.members ?? []);
    return [name, ...below.map((inner) => `${name}::${inner}`)];
  });
}

/** Paths such as `worker::Task::step`: items with their methods, fields and variants. `folder` has the crate's lib.rs. */
export function rustExports(folder) {
  const root = readModule(path.join(folder, "lib.rs"), folder);
  collectMembers(root);
  return publicPaths(root);
}
