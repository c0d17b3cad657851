// What the TypeScript and the Rust library export, as one name a line, such as `Agent.setState`.

import { cp, readdir, readFile, symlink } from "node:fs/promises";
import { createRequire } from "node:module";
import path from "node:path";
import { fileURLToPath } from "node:url";

export const TYPESCRIPT = fileURLToPath(new URL("../../sdk/typescript", import.meta.url));
const RUST = fileURLToPath(new URL("../../sdk/rust/src", import.meta.url));

const lines = (names) => `${[...new Set(names)].sort().join("\n")}\n`;

/** The exports of the built package, with the public members that it declares for them. */
export function typescriptExports() {
  const ts = createRequire(path.join(TYPESCRIPT, "package.json"))("typescript");
  const entry = path.join(TYPESCRIPT, "dist/index.d.ts");
  const program = ts.createProgram([entry], { module: ts.ModuleKind.NodeNext, types: [] });
  const checker = program.getTypeChecker();
  const isPublic = ({ name, declarations: [declaration] = [] }) =>
    declaration?.getSourceFile().fileName.startsWith(path.dirname(entry)) &&
    !(ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.Private) &&
    /^[a-z]/i.test(name);
  const names = checker
    .getExportsOfModule(checker.getSymbolAtLocation(program.getSourceFile(entry)))
    .flatMap((exported) => {
      const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
      const members = [checker.getDeclaredTypeOfSymbol(symbol), checker.getTypeOfSymbol(symbol)].flatMap((type) =>
        type.getProperties(),
      );
      return [exported.name, ...members.filter(isPublic).map(({ name }) => `${exported.name}.${name}`)];
    });
  return lines(names);
}

/** How members of each kind of item begin, one level in. The source is formatted, so indentation shows the nesting. */
const MEMBERS = {
  impl: /^ {4}pub (?:const |async )*(?:fn )?(\w+)/gm,
  struct: /^ {4}pub (\w+):/gm,
  enum: /^ {4}([A-Z]\w*)/gm,
  trait: /^ {4}(?:async )?(?:fn|type|const) (\w+)/gm,
};

/** The exports of the crate, with their methods, fields and variants. Rustdoc's JSON would need a nightly compiler. */
export async function rustExports() {
  // Not the folders: `worker::Task` is another type than the root's `Task`.
  const files = (await readdir(RUST)).filter((file) => file.endsWith(".rs"));
  const sources = await Promise.all(files.map((file) => readFile(path.join(RUST, file), "utf8")));
  const uses = (await readFile(path.join(RUST, "lib.rs"), "utf8")).matchAll(/^pub use (?:\w+::)*\{?([^};]+)/gm);
  const names = [...uses].flatMap(([, list]) => list.match(/\w+/g));
  const items = sources
    .join("\n")
    .matchAll(/^(?:pub )?(impl|struct|enum|trait)(?:<.*?>)? (\w+)[^;\n]*\{\n([^]*?)^\}/gm);
  const members = [...items]
    .filter(([, , name]) => names.includes(name))
    .flatMap(([, kind, name, body]) => [...body.matchAll(MEMBERS[kind])].map(([, member]) => `${name}::${member}`));
  return lines([...names, ...members]);
}

/** Copies the built TypeScript library into an archive's folder. */
export async function keepLibrary(into) {
  for (const part of ["package.json", "dist"])
    await cp(path.join(TYPESCRIPT, part), path.join(into, part), { recursive: true });
}

/** Makes a kept library runnable, with today's dependencies. */
export const installLibrary = (folder) =>
  symlink(path.join(TYPESCRIPT, "node_modules"), path.join(folder, "node_modules"));
