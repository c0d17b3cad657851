// Node module hooks that let `muster-agents` run code that was written for a bundler. Such code may use TypeScript,
// decorators and imports without file extensions.

import { readFileSync } from "node:fs";
import module, { type LoadHookSync, type ResolveHookSync } from "node:module";
import path from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";
import type * as Esbuild from "esbuild";

/** The files that replace Cloudflare's modules, relative to this folder. */
export const PLATFORM_MODULES = {
  "cloudflare:workers": "./objects/workers.js",
  "cloudflare:email": "./objects/other-modules.js",
  "cloudflare:sockets": "./objects/other-modules.js",
  "cloudflare:workflows": "./objects/other-modules.js",
};
/**
 * Imports of these names resolve to this copy of the library, even if another package of that name is installed. A
 * project can therefore keep Cloudflare's `agents` package for its web pages.
 */
const OWN_MODULES = new Map(
  Object.entries({
    ...PLATFORM_MODULES,
    "muster-agents": "../index.js",
    agents: "../index.js",
    "agents-sdk": "../index.js",
  }),
);
const SOURCE_EXTENSIONS = [".js", ".mjs", ".cjs", ".jsx", ".ts", ".mts", ".cts", ".tsx", ".json"];

interface Bun {
  plugin(plugin: {
    name: string;
    setup(build: { module(name: string, load: () => Promise<object>): void }): void;
  }): void;
}

const esbuild = () => module.createRequire(import.meta.url)("esbuild") as typeof Esbuild;
const isProjectFile = (url: string | undefined): url is string =>
  url !== undefined && url.startsWith("file:") && !url.includes("/node_modules/");
const isImport = ({ conditions = [] }: { conditions?: Iterable<string> }) => ![...conditions].includes("require");

export function installLoader(): void {
  const { Bun: bun } = globalThis as { Bun?: Bun };
  if (bun) {
    // Bun compiles TypeScript itself.
    const loadOwn = async (file: string) => ({ loader: "object", exports: (await import(file)) as object });
    bun.plugin({
      name: "muster-agents",
      setup: (build) => OWN_MODULES.forEach((file, name) => build.module(name, () => loadOwn(file))),
    });
  } else {
    module.registerHooks({ resolve, load });
  }
}

const resolve: ResolveHookSync = (specifier, context, next) => {
  const ownModule = OWN_MODULES.get(specifier);
  if (!isImport(context)) return next(specifier, context);
  if (ownModule) return next(new URL(ownModule, import.meta.url).href, context);

  try {
    return next(specifier, context);
  } catch (error) {
    const { parentURL } = context;
    const found = isProjectFile(parentURL) && resolveAsBundler(specifier, fileURLToPath(parentURL));
    if (!found) throw error;
    return next(pathToFileURL(found).href, context);
  }
};

/**
 * Finds the file that an import refers to. It uses esbuild, so the `paths` of tsconfig.json apply. To keep the lookup
 * fast, esbuild bundles a one-line program with this import, and treats the imported file as empty.
 */
function resolveAsBundler(specifier: string, importer: string): string | undefined {
  const folder = path.dirname(importer);
  const loader = Object.fromEntries(SOURCE_EXTENSIONS.map((extension) => [extension, "empty" as const]));
  const stdin = { contents: `import ${JSON.stringify(specifier)};`, resolveDir: folder };

  try {
    const { metafile } = esbuild().buildSync({
      stdin,
      loader,
      absWorkingDir: folder,
      write: false,
      bundle: true,
      metafile: true,
      platform: "node",
      logLevel: "silent",
    });

    return path.resolve(folder, metafile.inputs["<stdin>"]!.imports[0]!.path);
  } catch {
    return undefined;
  }
}

function needsCompiling(file: string): boolean {
  if (/\.(m?ts|[jt]sx|json)$/.test(file)) return true;
  // Node could load a `.mjs` file directly, but it does not say where a syntax error in an imported module is. The file
  // is compiled to get a better error message.
  if (file.endsWith(".mjs")) return true;
  return file.endsWith(".js") && /^\s*@\w|@callable/m.test(readFileSync(file, "utf8"));
}

const load: LoadHookSync = (url, context, next) => {
  if (
    !isImport(context) ||
    !isProjectFile(url) ||
    url.startsWith(new URL("..", import.meta.url).href) ||
    !needsCompiling(fileURLToPath(url))
  ) {
    return next(url, context);
  }

  const file = fileURLToPath(url);
  // Use esbuild's `build` instead of its `transform`, because only `build` reads tsconfig.json.
  const { outputFiles } = esbuild().buildSync({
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
