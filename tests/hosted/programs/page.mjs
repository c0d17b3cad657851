// A hosted agent that serves the HTML in its query, from the console's own host and port.

import { Agent } from "muster-agents";

export class Page extends Agent {
  onRequest = (request) =>
    new Response(new URL(request.url).searchParams.get("html"), { headers: { "content-type": "text/html" } });
}
