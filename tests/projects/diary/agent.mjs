// An agent that runs on Cloudflare's class as a project, and on Muster's class as a file. `?do=METHOD` calls a method.

import { Agent, routeAgentRequest } from "agents";

export class Diary extends Agent {
  async onRequest(request) {
    return Response.json((await this[new URL(request.url).searchParams.get("do")]()) ?? null);
  }

  async write() {
    this.setState({ entry: "kept" });
    await this.schedule(3_600, "read");
  }

  read() {
    return [this.state ?? null, this.getSchedules().length];
  }

  clearState() {
    this.setState(null);
  }

  async clearSchedules() {
    for (const { id } of this.getSchedules()) await this.cancelSchedule(id);
  }
}

export default { fetch: (request, env) => routeAgentRequest(request, env) };
