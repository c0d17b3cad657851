// Finds out whether a file routes requests to its agents with `routeAgentRequest`, as code for Cloudflare does.
//
// Running the default export cannot show this, because a function that rejects a request never gets as far as that call.
// And a default export that only serves routes of its own must not receive the agents' requests.

import type * as Esbuild from "esbuild";
import { createRequire } from "node:module";

const USES_ROUTER = /\bimport\s*\{[^}]*\brouteAgentRequest\b|\.routeAgentRequest\b/;

/** Returns `false` also if the file's imports cannot be followed. */
export async function usesRouteAgentRequest(file: string, defaultFetch: unknown): Promise<boolean> {
  if (/\brouteAgentRequest\s*\(/.test(String(defaultFetch))) return true;

  const esbuild = createRequire(import.meta.url)("esbuild") as typeof Esbuild;
  // The call may be in a package, such as `hono-agents`. If a package cannot be bundled, the project's own files are
  // still searched.
  for (const packages of ["bundle", "external"] as const) {
    const bundle = await esbuild
      .build({
        entryPoints: [file],
        bundle: true,
        packages,
        external: ["agents", "agents-sdk", "muster-agents", "cloudflare:*"],
        write: false,
        format: "esm",
        platform: "node",
        // Minifying removes comments and unused imports.
        minifySyntax: true,
        minifyWhitespace: true,
        legalComments: "none",
        logLevel: "silent",
      })
      .catch(() => undefined);
    if (bundle) return bundle.outputFiles.some(({ text }) => USES_ROUTER.test(text));
  }
  return false;
}
