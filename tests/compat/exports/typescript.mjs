// What the built TypeScript library exports.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";

const ts = createRequire(import.meta.url)("typescript");

/** Names such as `Agent.setState`. Those of any entry point but the main one begin with it, as in `./client Client.submit`. */
export function typescriptExports(library) {
  const { exports } = JSON.parse(readFileSync(path.join(library, "package.json"), "utf8"));
  const entries = Object.entries(exports).map(([entry, { types }]) => ({ entry, file: path.join(library, types) }));
  const options = { module: ts.ModuleKind.NodeNext, types: [], lib: ["lib.es2022.d.ts"] };
  const program = ts.createProgram(
    entries.map(({ file }) => file),
    options,
  );
  const checker = program.getTypeChecker();

  const isPublic = ({ name, declarations: [declaration] = [] }) =>
    declaration?.getSourceFile().fileName.startsWith(path.join(library, "dist")) &&
    !(ts.getCombinedModifierFlags(declaration) & ts.ModifierFlags.Private) &&
    /^[a-z]/i.test(name);

  function withMembers(exported) {
    const symbol = exported.flags & ts.SymbolFlags.Alias ? checker.getAliasedSymbol(exported) : exported;
    const types = [checker.getDeclaredTypeOfSymbol(symbol), checker.getTypeOfSymbol(symbol)];
    const members = types.flatMap((type) => type.getProperties()).filter(isPublic);
    return [exported.name, ...members.map(({ name }) => `${exported.name}.${name}`)];
  }

  return entries.flatMap(({ entry, file }) => {
    const module = checker.getSymbolAtLocation(program.getSourceFile(file));
    const names = checker.getExportsOfModule(module).flatMap(withMembers);
    return entry === "." ? names : names.map((name) => `${entry} ${name}`);
  });
}
