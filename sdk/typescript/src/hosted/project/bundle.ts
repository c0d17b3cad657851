// Bundles and loads a Cloudflare project's code as Wrangler would. The bundle uses the project's packages and this
// library's `cloudflare:` modules.

import { mkdtemp, readFile, rm } from "node:fs/promises";
import { isBuiltin } from "node:module";
import { tmpdir } from "node:os";
import path from "node:path";
import { pathToFileURL } from "node:url";
import { inspect } from "node:util";
import { build, type OnLoadResult, type PluginBuild } from "esbuild";
import ignore from "ignore";
import { PLATFORM_MODULES } from "../loader.js";
import type { Config } from "./config.js";

const TIMERS = "muster:timers";
const TIMER_EXPORTS = ["setTimeout", "setInterval", "clearTimeout", "clearInterval"].flatMap((name) => [
  name,
  `${name} as "globalThis.${name}"`,
  `${name} as "self.${name}"`,
]);
/** As in Vite, importing a file with one of these extensions returns its URL. */
const IMAGES = [".svg", ".png", ".jpg", ".jpeg", ".gif", ".webp", ".avif", ".ico"];
const DEFAULT_RULES = [
  { type: "Text", globs: ["*.txt", "*.html", "*.sql"] },
  { type: "Data", globs: ["*.bin"] },
  { type: "CompiledWasm", globs: ["*.wasm"] },
];

/** `file` is relative to the folder `hosted`. */
const ownUrl = (file: string) => new URL(`../${file}`, import.meta.url).href;

async function loadAs(type: string | undefined, file: string): Promise<OnLoadResult | undefined> {
  if (type === "Text") return { contents: await readFile(file), loader: "text" };
  if (type !== "Data" && type !== "CompiledWasm") return undefined;
  const bytes = `new Uint8Array(Buffer.from("${await readFile(file, "base64")}", "base64")).buffer`;
  return { contents: `export default ${type === "Data" ? bytes : `new WebAssembly.Module(${bytes})`};` };
}

function addModules(plugin: PluginBuild, config: Config): void {
  const ownModules: Record<string, string> = {
    ...PLATFORM_MODULES,
    "muster-agents": "../index.js",
    "muster-agents/client": "../client/index.js",
  };

  plugin.onResolve({ filter: /^(cloudflare:|muster-agents)/ }, ({ path: name }) =>
    ownModules[name] ? { path: ownUrl(ownModules[name]), external: true } : undefined,
  );
  plugin.onResolve({ filter: /^(node:|file:|[a-z_0-9]+(\/[a-z]+)?$)/ }, ({ path: name }) =>
    isBuiltin(name) || name.includes(":") ? { external: true } : undefined,
  );

  plugin.onResolve({ filter: new RegExp(`${TIMERS}$`) }, () => ({ path: TIMERS, namespace: "muster" }));
  plugin.onLoad({ filter: /./, namespace: "muster" }, () => ({
    contents: `export { ${TIMER_EXPORTS.join()} } from ${JSON.stringify(ownUrl("objects/timeouts.js"))};`,
  }));

  const rules = [...(config.rules ?? []), ...DEFAULT_RULES].map(({ type, globs }) => ({
    type,
    globs: ignore({ allowRelativePaths: true }).add(globs),
  }));
  plugin.onLoad({ filter: /./, namespace: "file" }, ({ path: file, suffix }) => {
    const rule = rules.find(({ globs }) => globs.ignores(path.relative(config.folder, file)));
    return loadAs(suffix === "?raw" ? "Text" : rule?.type, file);
  });
}

/** Returns the entry point's exports. */
export async function loadProject(config: Config): Promise<Record<string, unknown>> {
  const entry = path.resolve(config.folder, config.main);
  const folder = await mkdtemp(path.join(tmpdir(), "muster-agents-"));
  const outfile = path.join(folder, "worker.mjs");
  const mode = process.env.NODE_ENV ?? "production";
  const viteVariables = Object.fromEntries(Object.entries(process.env).filter(([name]) => name.startsWith("VITE_")));

  try {
    await build({
      entryPoints: [entry],
      outfile,
      absWorkingDir: config.folder,
      bundle: true,
      format: "esm",
      target: "es2022",
      conditions: ["workerd", "worker", "browser"],
      // Cloudflare's Agents SDK finds classes by their names.
      keepNames: true,
      sourcemap: "linked",
      sourcesContent: false,
      loader: Object.fromEntries(IMAGES.map((extension) => [extension, "dataurl"])),
      alias: config.alias ?? {},
      ...(config.tsconfig && { tsconfig: config.tsconfig }),
      define: {
        "process.env.NODE_ENV": JSON.stringify(mode),
        "import.meta.env": JSON.stringify({
          ...viteVariables,
          MODE: mode,
          DEV: mode !== "production",
          PROD: mode === "production",
          SSR: true,
        }),
        ...config.define,
      },
      inject: [TIMERS],
      banner: { js: `const require = (await import("node:module")).createRequire(${JSON.stringify(entry)});` },
      logLevel: "silent",
      plugins: [{ name: "muster", setup: (plugin) => addModules(plugin, config) }],
    });

    return (await import(pathToFileURL(outfile).href).catch((error: unknown) => {
      throw new Error(`${config.main} failed to load: ${inspect(error)}`, { cause: error });
    })) as Record<string, unknown>;
  } finally {
    await rm(folder, { recursive: true });
  }
}
