// Serves a Cloudflare project's static files, and decides whether a request gets a static file or goes to the project's
// code.

import { createReadStream, existsSync, readdirSync, type Stats, statSync } from "node:fs";
import path from "node:path";
import { Readable } from "node:stream";
import ignore from "ignore";
import { lookup } from "mrmime";
import { readText } from "../../client/http/env-file.js";
import { warn } from "./bindings.js";
import { type AssetsConfig, type Config, readConfig } from "./config.js";

/**
 * Files that are never served. The list includes secrets such as `.env`, because a project may use its root folder as
 * the assets folder.
 */
const NEVER_SERVED = ["/.assetsignore", "/_headers", "/_redirects", ".env*", ".dev.vars*", ".git", ".muster"];

/** Finds the assets folder. For a Vite project, that is the output of its last build. */
function findFolder({ folder, assets }: Config): string | undefined {
  const pointer = path.join(folder, ".wrangler/deploy/config.json");
  const builtConfig =
    existsSync(pointer) &&
    path.resolve(path.dirname(pointer), (JSON.parse(readText(pointer)) as { configPath: string }).configPath);
  if (builtConfig && existsSync(builtConfig)) {
    const { folder: output, assets: { directory } = {} } = readConfig(builtConfig);
    if (directory) return path.resolve(output, directory);
  }

  if (
    existsSync(path.join(folder, "index.html")) &&
    readdirSync(folder).some((name) => name.startsWith("vite.config."))
  ) {
    const client = path.join(folder, "dist/client");
    if (existsSync(client)) return client;
    warn("the project's pages are not built: run `npx vite build`, and start again");
  }

  return assets?.directory === undefined ? undefined : path.resolve(folder, assets.directory);
}

const patternOf = (glob: string) => new RegExp(`^${glob.replaceAll(/[^\w*]/g, "\\$&").replaceAll("*", ".*")}$`, "s");

/** Returns the request's decoded path, or `undefined` if it cannot be the path of a file. */
function decodedPath(request: Request): string | undefined {
  try {
    const decoded = decodeURIComponent(new URL(request.url).pathname);
    return /[\0\\]|\/\/|\/\.\.?(\/|$)/.test(decoded) ? undefined : decoded;
  } catch {
    return undefined;
  }
}

export class Assets {
  readonly #folder: string | undefined;
  readonly #config: AssetsConfig;
  readonly #ignored = ignore({ allowRelativePaths: true });

  constructor(config: Config) {
    const folder = findFolder(config);
    this.#folder = folder;
    this.#config = config.assets ?? {};
    if (folder === undefined) return;

    if (!existsSync(folder)) {
      warn(
        `the assets folder ${folder} does not exist: build the assets, or correct \`assets.directory\` in the ` +
          "Wrangler configuration",
      );
    }

    if (existsSync(path.join(folder, ".assetsignore"))) this.#ignored.add(readText(path.join(folder, ".assetsignore")));
    this.#ignored.add(NEVER_SERVED);
    for (const name of ["_headers", "_redirects"]) {
      if (existsSync(path.join(folder, name))) {
        warn(`the file ${name} in the assets folder is not supported, so Muster ignores the file`);
      }
    }
  }

  /** Whether the request is for a static file, and not for the project's default export. */
  handles(request: Request): boolean {
    const { run_worker_first: workerFirst, not_found_handling: notFound = "none" } = this.#config;
    const pathname = decodedPath(request);
    if (workerFirst === true || pathname === undefined || this.#folder === undefined) return false;
    if (Array.isArray(workerFirst)) {
      if (workerFirst.some((glob) => glob.startsWith("!") && patternOf(glob.slice(1)).test(pathname))) return true;
      if (workerFirst.some((glob) => patternOf(glob).test(pathname))) return false;
    }

    const wantsPage = Array.isArray(workerFirst) || request.headers.get("sec-fetch-mode") === "navigate";
    return (
      this.#find(pathname) !== undefined || (wantsPage && notFound !== "none" && this.#fallback(pathname) !== undefined)
    );
  }

  respond(request: Request): Response {
    const pathname = decodedPath(request);
    const found = pathname && this.#find(pathname);
    const file = found ?? (pathname && this.#fallback(pathname));
    if (!file) return new Response(null, { status: 404 });
    if (!["GET", "HEAD"].includes(request.method)) return new Response(null, { status: 405 });

    if (found && this.#canonical(found) !== pathname) {
      const location =
        this.#canonical(found).split("/").map(encodeURIComponent).join("/") + new URL(request.url).search;
      return new Response(null, { status: 307, headers: { location } });
    }

    return this.#serve(request, file, !found && file.endsWith("/404.html") ? 404 : 200);
  }

  #stat(file: string): Stats | undefined {
    try {
      if (this.#folder === undefined || this.#ignored.ignores(file.slice(1))) return undefined;
      const stats = statSync(path.join(this.#folder, file));
      return stats.isFile() ? stats : undefined;
    } catch {
      return undefined;
    }
  }

  #find(pathname: string): string | undefined {
    const bare = pathname.replace(/\/$/, "");
    const pages = this.#config.html_handling === "none" ? [] : [`${bare}.html`, `${bare}/index.html`];
    return [pathname, ...(bare === pathname ? pages : pages.reverse())].find((file) => this.#stat(file));
  }

  /** Returns the canonical URL path of a file. Its other paths redirect there. */
  #canonical(file: string): string {
    const { html_handling: handling = "auto-trailing-slash" } = this.#config;
    if (handling === "none" || !file.endsWith(".html")) return file;
    const hasSlash =
      handling === "auto-trailing-slash" ? file.endsWith("/index.html") : handling === "force-trailing-slash";
    return file.replace(/(\/index)?\.html$/, hasSlash ? "/" : "") || "/";
  }

  #fallback(pathname: string): string | undefined {
    const parts = pathname.split("/");
    const nearestFirst = parts.slice(1).map((_, depth) => `${parts.slice(0, -1 - depth).join("/")}/404.html`);
    const candidates = { "single-page-application": ["/index.html"], "404-page": nearestFirst, none: [] };
    return candidates[this.#config.not_found_handling ?? "none"].find((file) => this.#stat(file));
  }

  #serve(request: Request, file: string, status: number): Response {
    const { size, mtimeMs } = this.#stat(file)!;
    const type = lookup(file) ?? "application/octet-stream";
    const etag = `W/"${size}-${mtimeMs}"`;

    const headers = {
      etag,
      "content-type": type.startsWith("text/") ? `${type}; charset=utf-8` : type,
      "cache-control": "public, max-age=0, must-revalidate",
    };

    if (status === 200 && request.headers.get("if-none-match") === etag) {
      return new Response(null, { status: 304, headers });
    }

    const body =
      request.method === "HEAD"
        ? null
        : (Readable.toWeb(createReadStream(path.join(this.#folder!, file))) as ReadableStream);
    return new Response(body, { status, headers });
  }
}
