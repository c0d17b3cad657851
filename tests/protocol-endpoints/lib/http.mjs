// Servers of a test's own, on loopback.

import { once } from "node:events";
import http from "node:http";
import { text } from "node:stream/consumers";

/** Gives the server's URL. `open` gets what closes it. */
export async function listen(open, handler) {
  const server = http.createServer(handler).listen(0, "127.0.0.1");
  open.push(() => server.close().closeAllConnections());
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

/** Sends each request to the next of the nodes. */
export function roundRobin(open, nodes) {
  let count = 0;
  return listen(open, (request, response) => {
    const options = { method: request.method, headers: request.headers, agent: false };
    const passed = http.request(nodes[count++ % nodes.length].url + request.url, options, (answer) => {
      answer.pipe(response.writeHead(answer.statusCode, answer.headers));
    });
    response.on("close", () => passed.destroy());
    request.pipe(passed.on("error", () => response.destroy()));
  });
}

/** A proxy that adds `headers`, passes each body through `rewrite`, and keeps each reply's `text` so far in `replies`. */
export function inspecting(open, url, { replies, headers, rewrite = (body) => body }) {
  return listen(open, async (request, response) => {
    const sent = await text(request);
    const body = sent && rewrite(sent);
    const all = { ...request.headers, ...headers, "content-length": Buffer.byteLength(body) };
    const passed = http.request(url + request.url, { method: request.method, headers: all, agent: false }, (answer) => {
      const reply = { text: "" };
      replies.push(reply);
      answer.on("data", (data) => (reply.text += data)).pipe(response.writeHead(answer.statusCode, answer.headers));
    });
    response.on("close", () => passed.destroy());
    passed.on("error", () => response.destroy()).end(body);
  });
}

/** A server that keeps its POSTs in `requests`, and gives each to `respond(response, request)`. */
export async function recording(open, respond) {
  const requests = [];
  const url = await listen(open, async (incoming, response) => {
    if (incoming.method !== "POST") return response.writeHead(404).end();
    const sent = await text(incoming);
    const request = {
      url: incoming.url,
      headers: incoming.headers,
      text: sent,
      body: JSON.parse(sent),
      closed: once(response, "close"),
    };
    requests.push(request);
    return respond(response.setHeader("content-type", "text/event-stream"), request);
  });
  return { url, requests };
}

export const sse = (...events) =>
  events.map((event) => `data: ${typeof event === "string" ? event : JSON.stringify(event)}\n\n`).join("");
