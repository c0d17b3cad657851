// Module hooks with which the command runs code that was written for a bundler: TypeScript, decorators, imports without extensions.

import { readFile } from "node:fs/promises";
import type { LoadHook, ResolveHook } from "node:module";
import path from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";
import type { PluginBuild } from "esbuild";

/** All are this copy of the library. The SDK's own entry points do not load in Node, and a project keeps the SDK for its pages. */
const OWN_NAMES = ["muster-agents", "agents", "agents-sdk"];

const isProjectFile = (url: string | undefined): url is string => url !== undefined && url.startsWith("file:") && !url.includes("/node_modules/");

export const resolve: ResolveHook = async (specifier, context, next) => {
  if (OWN_NAMES.includes(specifier)) return next(new URL("index.js", import.meta.url).href, context);
  const { parentURL } = context;
  try {
    return await next(specifier, context);
  } catch (error) {
    const found = isProjectFile(parentURL) && (await resolveAsBundler(specifier, fileURLToPath(parentURL)));
    if (!found) throw error;
    return next(pathToFileURL(found).href, context);
  }
};

/** esbuild, which knows the `paths` of tsconfig.json too, offers its resolver only to plugins. */
async function resolveAsBundler(specifier: string, importer: string): Promise<string | undefined> {
  const { build } = await import("esbuild");
  let found: string | undefined;
  const setup = (plugin: PluginBuild) =>
    plugin.onStart(async () => {
      found = (await plugin.resolve(specifier, { kind: "import-statement", resolveDir: path.dirname(importer) })).path;
    });
  await build({ write: false, bundle: true, platform: "node", logLevel: "silent", plugins: [{ name: "resolve", setup }] });
  return found;
}

async function needsCompiling(file: string): Promise<boolean> {
  if (/\.(m?ts|[jt]sx|json)$/.test(file)) return true;
  // Also those that need nothing of it: Node does not say where a syntax error of an imported module is.
  if (file.endsWith(".mjs")) return true;
  return file.endsWith(".js") && /^\s*@\w|@callable/m.test(await readFile(file, "utf8"));
}

export const load: LoadHook = async (url, context, next) => {
  if (!isProjectFile(url) || !(await needsCompiling(fileURLToPath(url)))) return next(url, context);
  const { build } = await import("esbuild");
  const file = fileURLToPath(url);
  // `build` reads the file's tsconfig.json, which `transform` does not.
  const { outputFiles } = await build({
    entryPoints: [file],
    outfile: `${file}.js`,
    write: false,
    format: "esm",
    platform: "node",
    target: `node${process.versions.node}`,
    keepNames: true,
    sourcemap: "inline",
    logLevel: "silent",
  });
  return { format: "module", source: outputFiles[0]!.text, shortCircuit: true };
};
