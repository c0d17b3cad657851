// A local server with the APIs of model providers, for their real clients: OpenAI's chat completions and Responses,
// Anthropic's messages, and Gemini. A reply is described once, and sent in the format of the API that was called:
//
//   text, preamble, reasoning, refusal   strings; the preamble is a message with the phase "commentary"
//   calls                                [name, arguments as text, optional id] for each tool call
//   image, citation                      a PNG in base64, and a URL
//   finish                               "length" or "content_filter"
//   cut                                  the stream stops early: at its "end", or with a "reset", an "error" or "half" an event
//   status, headers, code                an HTTP error; `code` is also that of an error within a stream
//   usage, repeatsUsage                  for chat completions: another usage object, and whether each chunk has it

import { once } from "node:events";
import { createServer } from "node:http";
import { json } from "node:stream/consumers";
import { FORMATS } from "./provider-formats.mjs";

export class MockProvider {
  #lanes = [];
  #server = createServer((request, response) => this.#serve(request, response).catch(() => response.destroy()));

  static async start() {
    const provider = new MockProvider();
    await once(provider.#server.listen(0, "127.0.0.1"), "listening");
    provider.url = `http://127.0.0.1:${provider.#server.address().port}`;
    return provider;
  }

  /** Returns a base URL that sends these replies in order and repeats the last, and the requests that it has got. */
  lane(replies) {
    const lane = { url: `${this.url}/${this.#lanes.length}`, replies, requests: [] };
    this.#lanes.push(lane);
    return lane;
  }

  close() {
    this.#server.close();
    this.#server.closeAllConnections();
  }

  /** Another process creates a lane with `POST /`, and reads its requests with a `GET` of its URL. */
  async #serve(request, response) {
    if (request.url === "/") return void response.end(this.lane(await json(request)).url);
    const { replies, requests } = this.#lanes[Number(request.url.split("/")[1])];
    if (request.method === "GET") return void response.end(JSON.stringify(requests));
    const body = await json(request);
    const number = requests.push(body);
    const reply = replies[Math.min(number, replies.length) - 1];
    const calls = (reply.calls ?? []).map(([name, input, id], at) => ({
      name,
      input,
      id: id ?? `call_${number}_${at}`,
    }));
    const [, format] = FORMATS.find(([path]) => path.test(request.url));
    const { whole, ...stream } = format({ ...reply, calls }, number);
    if (!reply.status && (body.stream || request.url.includes("alt=sse"))) return sendStream(response, reply, stream);
    const status = reply.status ?? (reply.cut ? 503 : 200);
    response.writeHead(status, { "content-type": "application/json", ...reply.headers });
    response.end(JSON.stringify(status === 200 ? whole : errorOf(reply)));
  }
}

function errorOf({ status = 500, code }) {
  const type = code || (status < 500 && status !== 429) ? "invalid_request_error" : "api_error";
  return {
    type: "error",
    sequence_number: 99,
    error: { type, code: code ?? "mock_error", message: "The mock has failed." },
  };
}

function sendStream(response, reply, { events, ending, error = errorOf(reply) }) {
  const sent = [...events, ...(reply.cut ? [] : ending), ...(reply.cut === "error" ? [error] : [])];
  if (reply.cut === "half") sent.push('{"id": "');
  const frames = sent.map((event) => {
    const name = events[0]?.type ? `event: ${event.type}\n` : "";
    return `${name}data: ${typeof event === "string" ? event : JSON.stringify(event)}\n\n`;
  });
  response.writeHead(200, { "content-type": "text/event-stream" });
  response.write(frames.join(""), () => (reply.cut === "reset" ? response.socket.end() : response.end()));
}
