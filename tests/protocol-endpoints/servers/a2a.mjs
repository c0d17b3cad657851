// A server of the real A2A SDK, whose agent does what a message's text names.

import { AgentCard, Message, Task, TaskArtifactUpdateEvent, TaskStatusUpdateEvent } from "@a2a-js/sdk";
import { AgentEvent, DefaultRequestHandler, InMemoryTaskStore } from "@a2a-js/sdk/server";
import { agentCardHandler, jsonRpcHandler, UserBuilder } from "@a2a-js/sdk/server/express";
import express from "express";
import { uuid } from "../lib/doors.mjs";
import { listen } from "../lib/http.mjs";

const said = (text, more) => ({ messageId: uuid(), role: "ROLE_AGENT", parts: [{ text }], ...more });
const status = (ids, state, text) =>
  AgentEvent.statusUpdate(
    TaskStatusUpdateEvent.fromJSON({ ...ids, status: { state: `TASK_STATE_${state}`, message: text && said(text) } }),
  );

async function* reply({ taskId, contextId, task, userMessage }, server) {
  const [ids, text] = [{ taskId, contextId }, userMessage.parts[0].content.value];
  const artifact = (artifactId, parts, more) =>
    AgentEvent.artifactUpdate(
      TaskArtifactUpdateEvent.fromJSON({ ...ids, artifact: { artifactId, name: `The ${artifactId}`, parts }, ...more }),
    );
  server.messages.push(Message.toJSON(userMessage));
  if (text === "hi") return yield AgentEvent.message(Message.fromJSON(said("Hello.", { contextId })));
  yield AgentEvent.task(task ?? Task.fromJSON({ id: taskId, contextId, status: { state: "TASK_STATE_SUBMITTED" } }));
  if (text === "refuse") return yield status(ids, "REJECTED", "No.");
  yield status(ids, "WORKING");
  if (!task) yield artifact("report", [{ text: "It is " }]);
  if (text === "ask") return yield status(ids, "INPUT_REQUIRED", "Which city?");
  await server.pauses.shift();
  yield artifact("report", [{ text: `${text}.` }], { append: true, lastChunk: true });
  yield artifact("table", [{ data: { rows: 1 } }]);
  yield artifact("table", [
    { data: { rows: 2 }, metadata: { unit: "m" } },
    { raw: "AA==", mediaType: "image/png", filename: "a.png" },
  ]);
  return yield status(ids, "COMPLETED", " Bye.");
}

/** Gives { url, messages, methods, cancellations, pauses }. An answer waits in its middle for the first of `pauses`. */
export async function a2aServer(open, { streaming = true } = {}) {
  const app = express();
  const server = { url: await listen(open, app), messages: [], methods: [], cancellations: [], pauses: [] };
  const card = AgentCard.fromJSON({
    name: "reporter",
    capabilities: { streaming },
    supportedInterfaces: [{ url: `${server.url}/rpc`, protocolBinding: "JSONRPC", protocolVersion: "1.0" }],
  });
  const requestHandler = new DefaultRequestHandler(card, new InMemoryTaskStore(), {
    async execute(context, bus) {
      for await (const event of reply(context, server)) bus.publish(event);
    },
    cancelTask: async (taskId, bus) => bus.publish(status({ taskId }, "CANCELED")),
  });
  app.use("/.well-known/agent-card.json", agentCardHandler({ agentCardProvider: requestHandler }));
  app.use(
    "/rpc",
    express.json(),
    ({ body, headers }, _, next) => {
      server.methods.push(body.method);
      if (body.method === "CancelTask") server.cancellations.push(headers);
      next();
    },
    jsonRpcHandler({ requestHandler, userBuilder: UserBuilder.noAuthentication }),
  );
  return server;
}
