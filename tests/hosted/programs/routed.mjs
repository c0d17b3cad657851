// Agents whose access checks are where Cloudflare's guides put them. The default export does not name the router itself.

import { Agent, callable, routeAgentRequest } from "agents";
import { Hono } from "hono";
import { cors } from "hono/cors";

export class Diary extends Agent {
  initialState = { secret: 1 };
  onRequest = async (request) => new Response(`${request.headers.get("x-user")} ${await request.text()}`);

  @callable()
  read() {
    return this.state.secret;
  }
}

function checkPassword(request, { party, name }) {
  if (party === "diary" && !request.url.includes("pass=open")) return new Response("wrong password", { status: 403 });
  return new Request(request, { headers: { "x-user": name } });
}

const route = (request, env) =>
  routeAgentRequest(request, env, { onBeforeConnect: checkPassword, onBeforeRequest: checkPassword });

// The package `hono-agents` takes a response without `webSocket` for a miss, and Hono copies every response.
const app = new Hono().use(cors()).all("*", async (context) => {
  const response = await route(context.req.raw, context.env);
  if (response.status === 403) return response;
  return response.webSocket ? new Response(null, { status: 101, webSocket: response.webSocket }) : context.notFound();
});

export default {
  async fetch(request, env) {
    if (new URL(request.url).pathname.startsWith("/agents/diary/admin")) return new Response("no", { status: 401 });
    if (request.url.includes("/diary/prefixed")) return routeAgentRequest(request, env, { prefix: "api" });
    if (request.headers.get("upgrade") === "websocket") return app.fetch(request, env);
    const response = await route(new Request(request.url.replace("/diary/me", "/diary/ada"), request), env);
    return new Response(response.body, response);
  },
};
