// The least that a server must speak for `scripts/bench --peer "node tests/bench/peer.mjs"`. It stores nothing.

import http from "node:http";
import { json } from "node:stream/consumers";
import { WebSocketServer } from "ws";

/** By topic: the last seq, and the sockets that have joined. */
const topics = new Map();
const topicOf = (name) => topics.get(name) ?? topics.set(name, { seq: 0, sockets: new Set() }).get(name);

function emit(task, { content, kind }) {
  const name = `task_stream:${task}`;
  const topic = topicOf(name);
  const chunk = { seq: (topic.seq += 1), content, kind, timestamp: new Date(), metadata: {} };
  const frame = JSON.stringify([null, null, name, "stream.chunk", chunk]);
  for (const socket of topic.sockets) socket.send(frame);
  return { seq: topic.seq };
}

const server = http.createServer(async (request, response) => {
  const task = request.url.split("/").at(-2);
  response.statusCode = 202;
  response.end(JSON.stringify({ data: emit(task, await json(request)) }));
});

new WebSocketServer({ server }).on("connection", (socket) => {
  socket.on("error", () => socket.terminate());
  socket.on("message", (text) => {
    const [joinRef, ref, topic, event, payload] = JSON.parse(text);
    if (event === "phx_join") {
      topicOf(topic).sockets.add(socket);
      socket.on("close", () => topicOf(topic).sockets.delete(socket));
    }
    const response = event === "task.stream_chunk" ? emit(payload.task_id, payload) : {};
    socket.send(JSON.stringify([joinRef, ref, topic, "phx_reply", { status: "ok", response }]));
  });
});
server.listen(Number(process.env.PORT), "127.0.0.1");
