// Reads the TypeScript library's public API from its built declarations, which are what its users' compilers see.

/** @import ts from "typescript" */
/** @import { Entry, Library } from "./library.js" */

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import path from "node:path";
import { fileURLToPath } from "node:url";

// The tests have TypeScript 6, because the library's own compiler lacks this API. An `import` would take twice as long,
// since Node first scans the module for its exports.
/** @type {typeof import("typescript")} */
const ts = createRequire(new URL("../../tests/", import.meta.url))("typescript");

const PACKAGE = fileURLToPath(new URL("../typescript", import.meta.url));
const BUILT = path.join(PACKAGE, "dist");
// What a signature is easier to read without.
const DESTRUCTURED_PARAMETER = /(?<=\(|, )\{ [\w, .]+ \}(?=\??:)/g;
const UNUSED_PARAMETER_MARK = /(?<=\(|, )_(?=\w+\??:)/g;
const OPTIONAL_OR_UNDEFINED = /(\w\?: [^;{}()]+) \| undefined(?=;| }|$)/g;
const printer = ts.createPrinter({ removeComments: true });

/** @param {ts.Node} node @param {ts.SourceFile} source */
function oneLine(node, source = node.getSourceFile()) {
  return printer
    .printNode(ts.EmitHint.Unspecified, node, source)
    .replace(/\s+/g, " ")
    .replace(/^(export )?(declare )?|;$/g, "")
    .replace(/import\("\.[^"]*"\)\./g, "")
    .replace(/; }/g, " }")
    .replace(/\[ /g, "[")
    .replace(/ \]/g, "]")
    .replace(OPTIONAL_OR_UNDEFINED, "$1")
    .replace(DESTRUCTURED_PARAMETER, "options")
    .replace(UNUSED_PARAMETER_MARK, "");
}

/** @param {ts.Node} node */
function docOf(node) {
  const comments = ts.getJSDocCommentsAndTags(node).filter(ts.isJSDoc);
  const notes = ts.getJSDocDeprecatedTag(node) ? ["Deprecated.", ts.getJSDocDeprecatedTag(node)?.comment] : [];
  const texts = [...comments.map(({ comment }) => comment), ...notes].map(ts.getTextOfJSDocComment);
  return texts.filter(Boolean).join(" ");
}

/**
 * `@hidden` is TypeDoc's tag. Unlike `@internal`, it leaves the declarations as they are.
 * @param {ts.Declaration} node
 */
function isShown(node) {
  const name = ts.getNameOfDeclaration(node);
  return (
    !(ts.getCombinedModifierFlags(node) & ts.ModifierFlags.Private) &&
    !(name && ts.isPrivateIdentifier(name)) &&
    !ts.getJSDocTags(node).some((tag) => tag.tagName.text === "hidden")
  );
}

/** @param {ts.Node} node @param {string} name */
function idOf(node, name) {
  return `${path.relative(BUILT, node.getSourceFile().fileName)}#${name}`;
}

/** The signatures of a property that is a function, as if it were a method. @param {ts.Node} member */
function callsOf(member) {
  const type = ts.isPropertySignature(member) && !member.questionToken ? member.type : undefined;
  if (type && ts.isFunctionTypeNode(type)) {
    return [ts.factory.createCallSignature(type.typeParameters, type.parameters, type.type)];
  }
  return type && ts.isTypeLiteralNode(type) && type.members.every(ts.isCallSignatureDeclaration) ? type.members : [];
}

class Reader {
  /** @type {Library["entries"]} */
  entries = {};

  /** @param {ts.TypeChecker} checker */
  constructor(checker) {
    this.checker = checker;
  }

  /** The declarations of a name that the library itself defines. @param {ts.Symbol | undefined} symbol */
  declarationsOf(symbol) {
    const target = symbol && symbol.flags & ts.SymbolFlags.Alias ? this.checker.getAliasedSymbol(symbol) : symbol;
    const isTopLevel = (/** @type {ts.Node} */ node) =>
      ts.isVariableDeclaration(node) || (node.parent && ts.isSourceFile(node.parent) && !ts.isModuleDeclaration(node));
    return (target?.declarations ?? []).filter(isTopLevel);
  }

  /** Returns the entry's id. @param {ts.Declaration[]} declarations */
  add(declarations) {
    const name = ts.getNameOfDeclaration(declarations[0])?.getText() ?? "";
    const id = idOf(declarations[0], name);
    if (id in this.entries) return id;
    /** @type {Entry} */
    const entry = { id, name, kind: "type", signatures: [], doc: "", uses: [], members: [] };
    // Types may refer to each other in a circle.
    this.entries[id] = entry;
    entry.doc = declarations.map(docOf).filter(Boolean).join(" ");
    for (const node of declarations) {
      if (ts.isClassDeclaration(node) || ts.isInterfaceDeclaration(node)) this.describeClass(entry, node);
      else this.describeOther(entry, node);
    }
    return id;
  }

  /** @param {Entry} entry @param {ts.Declaration} node */
  describeOther(entry, node) {
    if (!ts.isTypeAliasDeclaration(node)) entry.kind = "function";
    entry.signatures.push((ts.isVariableDeclaration(node) ? "const " : "") + oneLine(node));
    entry.uses.push(...this.uses(node));
    // The signature shows an alias's fields, but not their comments.
    const types = ts.isTypeAliasDeclaration(node) ? [node.type] : [];
    const parts = types.flatMap((type) => (ts.isIntersectionTypeNode(type) ? [...type.types] : [type]));
    const fields = parts.filter(ts.isTypeLiteralNode).flatMap(({ members }) => [...members]);
    for (const field of fields.filter(docOf)) this.addMember(entry, field);
  }

  /** @param {Entry} entry @param {ts.ClassDeclaration | ts.InterfaceDeclaration} node */
  describeClass(entry, node) {
    const parameters = [...(node.typeParameters ?? [])];
    const clauses = [...(node.heritageClauses ?? [])].filter(({ token }) => token === ts.SyntaxKind.ExtendsKeyword);
    const keyword = ts.isClassDeclaration(node) ? "class" : "interface";
    const generics = parameters.length > 0 ? `<${parameters.map((parameter) => oneLine(parameter)).join(", ")}>` : "";
    entry.signatures.push([`${keyword} ${entry.name}${generics}`, ...clauses.map((c) => oneLine(c).trim())].join(" "));
    entry.uses.push(...[...parameters, ...clauses].flatMap((part) => this.uses(part)));
    for (const member of node.members) if (isShown(member)) this.addMember(entry, member);
    const extendsError =
      / extends (Error|DOMException)$/.test(entry.signatures[0]) ||
      entry.uses.some((id) => this.entries[id].kind === "error");
    if (ts.isClassDeclaration(node)) entry.kind = "class";
    if (extendsError) {
      entry.kind = "error";
      // Every error has a name.
      entry.members = entry.members.filter(({ name }) => name !== "name");
    }
  }

  /** @param {Entry} entry @param {ts.ClassElement | ts.TypeElement} node */
  addMember(entry, node) {
    const name = node.name?.getText() ?? (ts.isConstructorDeclaration(node) ? "constructor" : oneLine(node));
    const calls = callsOf(node);
    const isMethod = calls.length > 0 || ts.isMethodDeclaration(node) || ts.isMethodSignature(node);
    const isSpecial = !node.name || ts.isComputedPropertyName(node.name);
    let member = entry.members.find((other) => other.name === name);
    if (!member) {
      const kind = isSpecial ? "special" : isMethod ? "function" : "field";
      member = { id: `${entry.id}.${name}`, name, kind, signatures: [], doc: "", uses: [] };
      entry.members.push(member);
    }
    const lines = calls.map((call) => name + oneLine(call, node.getSourceFile()));
    member.signatures.push(...(lines.length > 0 ? lines : [oneLine(node)]));
    member.doc = [member.doc, docOf(node)].filter(Boolean).join("\n\n");
    member.uses.push(...this.uses(node));
  }

  /** Adds the library's types that a node names, and returns their ids. @param {ts.Node} node @returns {string[]} */
  uses(node) {
    const ids = [];
    const name = referenceIn(node);
    const declarations = name ? this.declarationsOf(this.checker.getSymbolAtLocation(name)) : [];
    if (declarations.length > 0 && declarations.every(isShown)) ids.push(this.add(declarations));
    node.forEachChild((child) => void ids.push(...this.uses(child)));
    return ids;
  }
}

/** @param {ts.Node} node */
function referenceIn(node) {
  if (ts.isTypeReferenceNode(node)) return node.typeName;
  if (ts.isExpressionWithTypeArguments(node)) return node.expression;
  if (ts.isTypeQueryNode(node)) return node.exprName;
  return ts.isImportTypeNode(node) ? node.qualifier : undefined;
}

/** @returns {Library} */
export function readTypeScript() {
  const manifest = JSON.parse(readFileSync(path.join(PACKAGE, "package.json"), "utf8"));
  const files = Object.entries(manifest.exports).map(([subpath, { types }]) => [
    path.posix.join(manifest.name, subpath),
    path.join(PACKAGE, types),
  ]);
  // Other packages' types are only named. Not loading them saves most of the time.
  const options = { noLib: true, noResolve: true, types: [], module: ts.ModuleKind.NodeNext };
  const program = ts.createProgram(ts.sys.readDirectory(BUILT, [".d.ts"]), options);
  const checker = program.getTypeChecker();
  const reader = new Reader(checker);
  /** @type {Library["modules"]} */
  const modules = {};
  for (const [name, file] of files) {
    const source = program.getSourceFile(file);
    const module = source && checker.getSymbolAtLocation(source);
    if (!module) throw new Error(`${file} is missing; build the library`);
    modules[name] = {};
    for (const symbol of checker.getExportsOfModule(module)) {
      const declarations = reader.declarationsOf(symbol);
      if (declarations.length === 0) throw new Error(`${name} exports ${symbol.name}, whose declaration is not found`);
      modules[name][symbol.name] = reader.add(declarations);
    }
  }
  return { modules, entries: reader.entries };
}
