// Agents whose access checks are where Cloudflare's guides put them. The default export does not name the router itself.

import { Agent, routeAgentRequest } from "agents";

export class Diary extends Agent {
  initialState = { secret: 1 };
  onRequest = async (request) => new Response(`${request.headers.get("x-user")} ${await request.text()}`);
}

function checkPassword(request, { name }) {
  if (!request.url.includes("pass=open")) return new Response("wrong password", { status: 403 });
  return new Request(request, { headers: { "x-user": name } });
}

const route = (request, env) =>
  routeAgentRequest(request, env, { onBeforeConnect: checkPassword, onBeforeRequest: checkPassword });

export default {
  async fetch(request, env) {
    if (new URL(request.url).pathname.startsWith("/agents/diary/admin")) return new Response("no", { status: 401 });
    const response = await route(new Request(request.url.replace("/diary/me", "/diary/ada"), request), env);
    return new Response(response.body, response);
  },
};
