// The bare side of the comparison.

import { WebSocketServer } from "ws";

const server = new WebSocketServer({ host: "127.0.0.1", port: 0 }, () =>
  console.log(`hosting ${server.address().port}`),
);
server.on("connection", (socket) => socket.on("message", (data, binary) => socket.send(data, { binary })));
