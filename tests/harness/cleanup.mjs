// Ends the nodes and sockets that tests make as they go, also when a test fails.

import { after, afterEach } from "node:test";
import { Bare } from "./bare.mjs";
import { Server } from "./server.mjs";

/** Nodes that end after the last test: those from `start`, and those given to `keepServer`. */
export function trackServers() {
  const servers = [];
  after(() => Promise.all(servers.map((server) => server.end())));
  const keepServer = (server) => {
    servers.push(server);
    return server;
  };
  return { keepServer, start: async (options) => keepServer(await Server.start(options)) };
}

/** Sockets that end after each test: the bare ones from `open`, and whatever has an `end()` and is given to `keepSocket`. */
export function trackSockets() {
  const sockets = [];
  afterEach(() => sockets.splice(0).forEach((socket) => socket.end()));
  const keepSocket = (socket) => {
    sockets.push(socket);
    return socket;
  };
  return { keepSocket, open: async (...args) => keepSocket(await Bare.open(...args)) };
}
