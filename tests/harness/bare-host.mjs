// A host without a library, for tests that need its frames or only a stored instance.

import { randomUUID } from "node:crypto";
import { once } from "node:events";
import WebSocket from "ws";
import { until } from "./server.mjs";

/** Gives `say(frame)`, `hears(type)`, and `closed` with the code. */
export async function bareHost(server, { key }, className, options = {}) {
  const socket = new WebSocket(`${server.ws}/socket/host`, "muster-host.1", { headers: { "x-api-key": key } });
  const frames = [];
  socket.on("message", (data) => frames.push(JSON.parse(data)));
  const say = (frame) => socket.send(JSON.stringify(frame));
  const hears = (type) => until(type, () => frames.find(({ t }) => t === type));
  await once(socket, "open");
  say({ t: "hello", classes: [{ class: className, access: "anyone", ...options }] });
  await hears("welcome");
  return { say, hears, closed: once(socket, "close").then(([code]) => code) };
}

/** An instance with a state, of a new class of this agent's owner. */
export async function storedInstance(server, agent, name = "lobby") {
  const key = { class: `room-${randomUUID().slice(-8)}`, name };
  const { say, hears, closed } = await bareHost(server, agent, key.class);
  say({ t: "ask", q: 1, what: "wake", ...key });
  const { i } = await hears("start");
  for (const frame of [
    { t: "state", i, value: { title: name } },
    { t: "done", i, n: 0 },
  ])
    say(frame);
  await hears("answer");
  for (const frame of [{ t: "stopped", i }, { t: "drain" }]) say(frame);
  await closed;
  return key;
}
