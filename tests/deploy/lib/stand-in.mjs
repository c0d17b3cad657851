// What stands in for a node where its answers have to be chosen.

import http from "node:http";

/** Takes requests; `/refused` is 503, `/dropped` has no answer, `/agents/bad` is 502, everything else is 200, or refused while it drains. */
export class StandIn {
  got = [];
  drains = false;

  static async start() {
    const standIn = new StandIn();
    standIn.server = http.createServer({ maxHeaderSize: 32 * 1024 }, async (request, response) => {
      for await (const _part of request);
      if (request.url.startsWith("/ready")) return response.end("{}");
      standIn.got.push(`${request.method} ${request.url}`);
      if (request.url.startsWith("/agents/bad"))
        return response.writeHead(502, { "x-accel-redirect": "/ordinary" }).end(request.headers.of_client);
      if (request.url.includes("/dropped")) return request.socket.destroy();
      const status = standIn.drains
        ? Number(request.headers["x-draining-status"] ?? 503)
        : request.url.startsWith("/refused")
          ? 503
          : 200;
      response.writeHead(status, { "content-type": "text/plain" });
      response.end(`${request.method} ${request.url}`);
    });
    await new Promise((resolve) => standIn.server.listen(0, "127.0.0.1", resolve));
    standIn.port = standIn.server.address().port;
    return standIn;
  }

  async end() {
    this.server.closeAllConnections();
    await new Promise((resolve) => this.server.close(resolve));
  }
}
