// Resumable token streams on Muster and on NATS JetStream, set up alike. Writers and readers use WebSockets. The server
// deduplicates, stores and acknowledges every token, and each chat has one reader on a connection of its own.

import assert from "node:assert/strict";
import { writeFileSync } from "node:fs";
import path from "node:path";
import { AckPolicy, jetstream, jetstreamManager, StorageType } from "@nats-io/jetstream";
import { createInbox, wsconnect } from "@nats-io/nats-core";
import WebSocket from "ws";
import { Child } from "../../chaos/child.mjs";
import { listens } from "../../chaos/services.mjs";
import { push } from "../../harness/phoenix.mjs";
import { freePort, PATIENCE_MS } from "../../harness/server.mjs";
import { Connections, MANY } from "../../harness/streams.mjs";
import { together } from "./scenarios.mjs";

/** The chats share this many connections for writing, as the tasks of a few workers would. */
const WRITERS = 4;
const NATS_STREAM = "chats";

/**
 * @typedef {(content: string, key: string) => Promise<void>} WriteToken Resolves when the server has acknowledged the
 *   token. The server deduplicates the tokens of a chat by `key`.
 * @typedef {object} StreamServer
 * @property {string} name The server's name in the report.
 * @property {(chatIndex: number, onToken: (content: string) => void) => Promise<WriteToken>} openChat Connects a reader.
 */

/**
 * Starts Muster on the embedded store. Each chat is the stream of one task.
 * @param {import("./systems.mjs").System} system
 * @param {"durable" | "memory"} ack The value of the setting `stream.ack`.
 * @returns {Promise<StreamServer>}
 */
export async function startMusterStreams(system, ack) {
  const server = await system.startNode({ more: [`stream.ack=${ack}`, `limits.joins_per_agent=${MANY}`] });
  const owner = await server.user();
  const client = await server.agent({ owner });
  const provider = await server.agent({ owner });

  const connections = new Connections();
  system.onClose(() => connections.close());
  const writers = await together(WRITERS, () => connections.agent(server, provider));

  async function openChat(chatIndex, onToken) {
    const task = await server.task(client, provider);
    const reader = await connections.reader(server, owner, task);
    assert.equal(reader.joined.status, "ok", "the reader joins the task's stream");
    reader.channel.on("stream.chunk", (chunk) => onToken(chunk.content));

    const writer = writers[chatIndex % WRITERS];
    return async (content, key) => {
      const chunk = { task_id: task.id, content, kind: "chat", idempotency_key: key };
      const reply = await push(writer, "task.stream_chunk", chunk);
      if (reply.status !== "ok") throw new Error(`Muster did not accept a token: ${JSON.stringify(reply)}`);
    };
  }

  return { name: `Muster, ${ack} acknowledgements`, openChat };
}

/**
 * Starts nats-server with JetStream's default settings. Each chat is one subject of a stream that is stored in files.
 * @param {import("./systems.mjs").System} system
 * @returns {Promise<StreamServer>}
 */
export async function startJetStream(system) {
  const url = await startNatsServer(system);
  const writerConnections = await together(WRITERS, () => connectToNats(system, url));
  const writers = writerConnections.map((connection) => jetstream(connection, { timeout: PATIENCE_MS }));

  const [firstConnection] = writerConnections;
  const manager = await jetstreamManager(firstConnection, { timeout: PATIENCE_MS });
  await manager.streams.add({ name: NATS_STREAM, subjects: ["chat.*"], storage: StorageType.File });

  async function openChat(chatIndex, onToken) {
    const subject = `chat.${chatIndex}`;
    const inbox = createInbox();
    const reader = await connectToNats(system, url);
    reader.subscribe(inbox, {
      callback: (error, message) => {
        if (error) throw error;
        onToken(message.string());
      },
    });
    await reader.flush();

    // A reader of Muster acknowledges nothing and keeps its own position, so this consumer is spared that work too.
    await manager.consumers.add(NATS_STREAM, {
      filter_subject: subject,
      deliver_subject: inbox,
      ack_policy: AckPolicy.None,
      mem_storage: true,
    });

    const writer = writers[chatIndex % WRITERS];
    return async (content, key) => {
      // JetStream deduplicates across all subjects of a stream, so the ID has to name the chat.
      await writer.publish(subject, content, { msgID: `${chatIndex}-${key}` });
    };
  }

  return { name: `NATS JetStream ${firstConnection.info.version}`, openChat };
}

/** Gives the URL of the server's WebSocket listener. */
async function startNatsServer(system) {
  // nats-server always listens for plain TCP clients too, and would otherwise take its default port for them.
  const tcpPort = await freePort();
  const webSocketPort = await freePort();
  const configFile = path.join(system.folder, "nats.conf");
  const settings = [
    `listen: "127.0.0.1:${tcpPort}"`,
    `websocket { listen: "127.0.0.1:${webSocketPort}", no_tls: true }`,
    `jetstream { store_dir: "${system.folder}" }`,
  ];
  writeFileSync(configFile, settings.join("\n"));

  const child = new Child({
    name: "nats-server",
    command: "nats-server",
    args: ["--config", configFile],
    log: path.join(system.folder, "nats.log"),
  });
  system.onClose(() => child.end("SIGKILL"));
  system.count(child.pid);
  await child.until("listens", () => listens({ address: "127.0.0.1", port: webSocketPort }));

  return `ws://127.0.0.1:${webSocketPort}`;
}

async function connectToNats(system, url) {
  const connection = await wsconnect({
    servers: url,
    // Muster's tokens are not compressed, so these must not be either.
    wsFactory: async () => ({ socket: new WebSocket(url, { perMessageDeflate: false }), encrypted: false }),
    // The client would record a stack trace for each token, with CPU time that it takes from the server.
    noAsyncTraces: true,
    reconnect: false,
  });
  system.onClose(() => connection.close());
  return connection;
}
