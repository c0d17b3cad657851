// Requests through a load balancer, each on a connection of its own, and how they ended.

import http from "node:http";
import { query } from "../../harness/bare.mjs";
import { sleep } from "../../harness/server.mjs";
import { range } from "../../harness/streams.mjs";

export const UPGRADE = {
  connection: "Upgrade",
  upgrade: "websocket",
  "sec-websocket-version": "13",
  "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
};

/** One request on a connection of its own, from an address of this machine: its status and body. */
export function once(server, target, { method = "GET", headers = {}, body, from } = {}) {
  return new Promise((resolve, reject) => {
    const options = {
      host: "127.0.0.1",
      port: server.port,
      path: target,
      method,
      headers,
      agent: false,
      localAddress: from,
    };
    const request = http.request(options, async (response) => {
      try {
        let text = "";
        for await (const part of response.setEncoding("utf8")) text += part;
        resolve({ status: response.statusCode, text });
      } catch (error) {
        reject(error);
      }
    });
    request.on("upgrade", (response, socket) => {
      socket.destroy();
      resolve({ status: response.statusCode, text: "" });
    });
    request.on("error", reject);
    request.end(body);
  });
}

export const LINES = 4;

/** Requests through a load balancer, one after the other in each of some lines, until it is stopped: how they ended. */
export class Load {
  answered = 0;
  failures = [];
  #stopped = false;

  constructor(balancer, known, kinds, pauseMs = 5) {
    const credential = { "x-api-key": known.client.key };
    const params = query({ api_key: known.client.key, vsn: "2.0.0" });
    const json = (method, { key }, body) => ({
      method,
      headers: { "x-api-key": key, "content-type": "application/json" },
      body: JSON.stringify(body),
    });
    const requests = {
      GET: () => [`/api/v1/tasks/${known.finished.id}`, { headers: credential }],
      POST: (input) => [
        "/api/v1/tasks",
        json("POST", known.client, { provider_agent_id: known.provider.id, capability: "code", input }),
      ],
      // What the line has posted before.
      PUT: (_input, { id }) => [`/api/v1/tasks/${id}/complete`, json("PUT", known.provider, { output: "done" })],
      handshake: () => [`/socket/websocket${params}`, { headers: UPGRADE }],
      stream: () => [
        `/api/v1/tasks/${known.finished.id}/stream`,
        { headers: { ...credential, accept: "text/event-stream" } },
      ],
      poll: () => [`/socket/longpoll${params}`, {}],
    };
    const expected = { GET: 200, POST: 201, PUT: 200, handshake: 101, stream: 200, poll: 200 };
    this.lines = range(1, LINES).map(async (line) => {
      let posted = null;
      for (let n = 0; !this.#stopped; n++) {
        const kind = kinds[n % kinds.length];
        try {
          const { status, text } = await once(balancer, ...requests[kind]({ line, n }, posted));
          this.answered++;
          if (kind === "POST" && status === 201) posted = JSON.parse(text).data;
          if (status !== expected[kind]) this.failures.push(`${kind}: ${status} ${text}`);
        } catch (error) {
          this.failures.push(`${kind}: ${error.message}`);
        }
        await sleep(pauseMs);
      }
    });
  }

  async stop() {
    this.#stopped = true;
    await Promise.all(this.lines);
  }
}
