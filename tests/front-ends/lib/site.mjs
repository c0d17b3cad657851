// An app as the manual prints it: its page, bundled once, and its backend.

import { readFile } from "node:fs/promises";
import path from "node:path";
import { build } from "esbuild";
import { Client } from "muster-agents/client";
import { listen } from "../../protocol-endpoints/lib/http.mjs";
import { codeBlocks } from "../../harness/manual.mjs";

const FOLDER = path.join(import.meta.dirname, "..");
const program = (name) => path.join(FOLDER, "programs", name);
const HTML = `<!doctype html><meta charset="utf-8"><link rel="icon" href="data:,"><link rel="stylesheet" href="/page.css">
<main></main><script type="module" src="/page.js"></script>`;

/** The user is whom the cookie names. */
export const userIn = (cookie) => /user=([\w-]+)/.exec(cookie)[1];

/** `manual:<n>` is a code block of the front end's section in the manual. */
function manual(blocks, musterUrl) {
  const setup = (bundler) => {
    bundler.onResolve({ filter: /^manual:/ }, ({ path: name }) => ({ path: name.slice(7), namespace: "manual" }));
    bundler.onLoad({ filter: /./, namespace: "manual" }, ({ path: place }) => ({
      contents: blocks[place].code.replace("http://localhost:4000", musterUrl),
      loader: "jsx",
      resolveDir: FOLDER,
    }));
  };
  return { name: "manual", setup };
}

/** What a page would load later, such as diagrams and code colours, is most of CopilotKit. */
const WITHOUT_LAZY_MODULES = {
  name: "without lazy modules",
  setup(bundler) {
    bundler.onResolve(
      {
        filter:
          /^(mermaid|shiki|@shikijs|katex\/dist\/katex\.min\.css|@copilotkit\/(web-inspector|mcp-apps-renderer$)|@jetbrains)/,
      },
      ({ kind }) => (kind === "dynamic-import" ? { external: true } : undefined),
    );
  },
};

export async function bundlePage(page, heading, musterUrl) {
  const name = heading.toLowerCase();
  const { outputFiles } = await build({
    entryPoints: [program(`${name}.jsx`)],
    plugins: [manual(await codeBlocks(page, heading), musterUrl), WITHOUT_LAZY_MODULES],
    // The library is a link, so it would not find its peers, or find a second React.
    nodePaths: [path.join(FOLDER, "node_modules")],
    alias: { react: "react", "@/components/assistant-ui": "./programs" },
    absWorkingDir: FOLDER,
    define: { "process.env.NODE_ENV": '"production"' },
    loader: { ".woff": "empty", ".woff2": "empty", ".ttf": "empty" },
    bundle: true,
    format: "esm",
    jsx: "automatic",
    outdir: "bundle",
    write: false,
  });
  const [script, styles] = outputFiles.map(({ text }) => text);
  return { script, styles: (styles ?? "") + (await readFile(program("page.css"), "utf8")) };
}

/** Gives the site's URL. `backend` gets the requests for CopilotKit's runtime. */
export function serve(open, { script, styles }, fleet, backend) {
  const client = new Client({ url: fleet.node.url, key: fleet.client.key });
  const files = {
    "/": ["text/html", HTML],
    "/page.js": ["text/javascript", script],
    "/page.css": ["text/css", styles],
  };
  return listen(open, async (request, response) => {
    if (request.url.startsWith("/api/copilotkit")) return backend(request, response);
    if (request.url === "/api/token") {
      return response.end(await client.userToken(userIn(request.headers.cookie), { targets: [fleet.capability] }));
    }
    const [type, body] = files[request.url] ?? [];
    if (!type) return response.writeHead(404).end();
    return response.writeHead(200, { "content-type": type, "cache-control": "max-age=3600" }).end(body);
  });
}
