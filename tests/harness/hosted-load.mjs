// What tests of hosted agents under load have in common.

import { once } from "node:events";
import { readFileSync } from "node:fs";
import WebSocket from "ws";

export const range = (count) => Array.from({ length: count }, (_, n) => n);

export const residentKiB = (pid) => Number(/RssAnon:\s+(\d+)/.exec(readFileSync(`/proc/${pid}/status`, "utf8"))[1]);

/** An open socket without an SDK. `heard` has what the agent's code has sent, `code` how it was closed. */
export async function rawClient(url, options) {
  const socket = Object.assign(new WebSocket(url, { perMessageDeflate: false, ...options }), {
    heard: [],
    isGreeted: false,
  });
  socket.on("message", (data) => {
    const text = data.toString();
    if (text.startsWith('{"type":"cf_agent')) socket.isGreeted = true;
    else socket.heard.push(text);
  });
  socket.on("close", (code) => (socket.code = code)).on("error", () => undefined);
  await once(socket, "open");
  return socket;
}

/** Runs `make` for each number below `count`, a hundred at a time. */
export async function inBatches(count, make) {
  const made = [];
  while (made.length < count)
    made.push(...(await Promise.all(range(Math.min(100, count - made.length)).map((n) => make(made.length + n)))));
  return made;
}

/** A streaming call: its `chunks` so far, and how it has `ended`, a value or an error's message. */
export function streamed(connected, args) {
  const stream = { chunks: [] };
  const call = connected.call("numbers", args, { stream: { onChunk: (chunk) => stream.chunks.push(chunk) } });
  stream.end = call.catch((error) => error.message).then((ended) => (stream.ended = ended));
  return stream;
}
