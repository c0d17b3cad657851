// Serves the page, its token and the route.

import { serve } from "@hono/node-server";
import { buildSync } from "esbuild";
import { POST } from "./route.ts";

const { MUSTER_URL, MUSTER_CLIENT_KEY, PORT = "3000" } = process.env;
const PAGE = `<!doctype html><html lang="en"><meta charset="utf-8"><title>Support</title>
<main style="max-width: 40rem; margin: 2rem auto; font-family: sans-serif"></main><script type="module" src="/page.js"></script>`;
const [script] = buildSync({
  entryPoints: [`${import.meta.dirname}/page.tsx`],
  bundle: true,
  format: "esm",
  minify: true,
  write: false,
}).outputFiles;

/** A real application takes the user from its own session. */
async function session(user: string): Promise<Response> {
  const minted = await fetch(`${MUSTER_URL}/v1/tokens`, {
    method: "POST",
    headers: { authorization: `Bearer ${MUSTER_CLIENT_KEY}`, "content-type": "application/json" },
    body: JSON.stringify({ peerId: user, targets: ["support"], expiresInSec: 86_400 }),
  });
  return minted.ok ? Response.json({ url: MUSTER_URL, token: (await minted.json()).token }) : minted;
}

function route(request: Request): Response | Promise<Response> {
  switch (new URL(request.url).pathname) {
    case "/api/chat":
      return POST(request);
    case "/session":
      return session("guest");
    case "/page.js":
      return new Response(script.text, { headers: { "content-type": "text/javascript" } });
    default:
      return new Response(PAGE, { headers: { "content-type": "text/html" } });
  }
}

serve({ fetch: route, hostname: "127.0.0.1", port: Number(PORT) }, ({ port }) =>
  console.log(`Open http://127.0.0.1:${port}`),
);
