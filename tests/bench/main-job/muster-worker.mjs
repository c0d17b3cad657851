// The process of Muster's workers: four sockets with 100 slots each.

import { once } from "node:events";
import WebSocket from "ws";
import { generate } from "./model.mjs";

const { url, key, agentId } = JSON.parse(process.argv[2]);

async function connect() {
  const socket = new WebSocket(`${url}/socket/agent/websocket?vsn=2.0.0&api_key=${key}`);
  const waiting = new Map();
  let refs = 0;
  const push = (event, payload) => {
    const ref = String((refs += 1));
    socket.send(JSON.stringify(["1", ref, `agent:${agentId}`, event, payload]));
    return new Promise((resolve) => waiting.set(ref, resolve));
  };
  const work = async ({ task, attempt }) => {
    const claim = { task_id: task.id, attempt };
    if (task.input.asks) return push("task.release", { ...claim, questions: [{ id: "q", kind: "approval" }] });
    await generate(task.input.options ?? task.input, (content, index) =>
      push("task.stream_chunk", { ...claim, content, kind: "chat", idempotency_key: String(index) }),
    );
    return push("task.complete", { ...claim, output: "ok" });
  };
  socket.on("message", (frame) => {
    const [, ref, , event, payload] = JSON.parse(frame);
    if (event === "task.assigned") work(payload);
    if (event !== "phx_reply") return;
    if (payload.status !== "ok") throw new Error(`the worker was refused: ${JSON.stringify(payload)}`);
    waiting.get(ref)();
    waiting.delete(ref);
  });
  await once(socket, "open");
  await push("phx_join", {});
  setInterval(() => socket.ping(), 20_000);
  await push("work.ready", { slots: 100, holding: [] });
}

await Promise.all([connect(), connect(), connect(), connect()]);
process.on("disconnect", () => process.exit());
process.send("ready");
