// Agents that choose who reaches them, and what these are told.

import { env } from "cloudflare:workers";
import { Agent, callable, getAgentByName, getCurrentAgent } from "muster-agents";

class Private extends Agent {
  static options = { access: "credential" };
}

export class Members extends Private {
  static options = { sleepAfterMs: 200 };

  onStart() {
    this.signal.addEventListener("abort", () => console.log(`${this.name} sleeps`));
  }

  onConnect(connection, { caller, request }) {
    connection.send(JSON.stringify({ caller, url: request.url, headers: [...request.headers] }));
  }

  onRequest(request) {
    return Response.json({ caller: getCurrentAgent().caller, url: request.url, headers: [...request.headers] });
  }

  @callable() whoAmI() {
    return getCurrentAgent().connection.caller;
  }
}

export class Guarded extends Agent {
  onStart = (props) => this.setState(props);
  onConnect = (connection, { request }) => connection.send(request.headers.get("x-room"));
  onRequest = (request) => new Response(request.headers.get("x-room"));
}

export class Raw extends Agent {
  static options = { raw: true };
  initialState = 1;
  onMessage = (connection, message) => connection.send(`got ${message}`);

  async onRequest() {
    const mistakes = await Promise.allSettled([
      getAgentByName(env.Raw, "other", { prop: 1 }),
      getAgentByName(env.Raw, "other", { jurisdiction: "eu" }),
      this.schedule(60, "onMessage", null, { idempotant: true }),
    ]);
    const namesIn = (variables) => Object.keys(variables).filter((name) => /^(PATH|MUSTER_.*)$/.test(name));
    return Response.json({
      errors: mistakes.map(({ reason }) => reason?.message),
      variables: [this.env, env].map(namesIn),
    });
  }
}

export class Nameless extends Agent {
  static options = { sendIdentityOnConnect: false };
  initialState = 1;
}

function checkPassword(request, { className, name }) {
  if (className !== "Guarded") return undefined;
  if (new URL(request.url).searchParams.get("password") !== "sesame")
    return new Response("Wrong password", { status: 403 });
  return new Request(request, { headers: { "x-room": name } });
}

export const hostOptions = {
  onBeforeConnect: checkPassword,
  onBeforeRequest: checkPassword,
  props: { region: "north" },
};
