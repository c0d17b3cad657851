// Connects one end of a `WebSocketPair` to a real network WebSocket. The network socket comes from a client that has
// connected to the host's own port, or from the program calling `new WebSocket(url)`.

import NetworkSocket from "ws";
import { isCloseCode, REASON_BYTES_MAX } from "../connection.js";
import type { Sink } from "../tunnels.js";
import type { Port } from "./port.js";
import { currentScope, throughOutputGate } from "./scope.js";

/**
 * A program cannot wait for a slow reader to catch up, so unsent data could pile up forever. A socket is closed once it
 * has more unsent data than this.
 */
const UNREAD_BYTES_MAX = 64 * 1024 * 1024;
/**
 * The interval between pings. Without pings, a proxy may close the connection after a minute of silence. Pings also
 * detect a dead peer.
 */
const PING_EVERY_MS = 25_000;

function sinkOf(socket: NetworkSocket): Sink {
  const whenOpen = (write: () => void) =>
    socket.readyState === socket.CONNECTING ? void socket.once("open", write) : write();
  return {
    send: (message) =>
      whenOpen(() =>
        socket.bufferedAmount > UNREAD_BYTES_MAX
          ? socket.close(1013, "the receiver is reading too slowly")
          : socket.send(message),
      ),
    close: (code, reason) =>
      whenOpen(() =>
        isCloseCode(code)
          ? socket.close(code, Buffer.byteLength(reason) > REASON_BYTES_MAX ? "" : reason)
          : socket.close(),
      ),
  };
}

export function connectPort(port: Port, socket: NetworkSocket): void {
  const sink = throughOutputGate(sinkOf(socket), currentScope().run);
  port.listen(sink);
  const pingTimer = setInterval(() => socket.readyState === socket.OPEN && socket.ping(), PING_EVERY_MS);

  socket.on("message", (data: Buffer, isBinary) => {
    try {
      const backpressure = port.send(isBinary ? new Uint8Array(data).buffer : data.toString());
      // Bun's sockets cannot pause.
      if (!(backpressure instanceof Promise) || process.versions.bun) return;
      socket.pause();
      void backpressure.then(() => socket.resume());
    } catch {
      socket.close(1009, "the message is too large");
    }
  });

  // An error is always followed by a close event, which is handled below.
  socket.on("error", () => undefined);
  socket.on("close", (code, reason) => {
    clearInterval(pingTimer);
    port.close(code, reason.toString());
    sink.close(code, "");
  });
}

export function dial(
  port: Port,
  url: string | URL,
  protocols?: string | string[],
  headers: Record<string, string> = {},
): NetworkSocket {
  const socket = new NetworkSocket(url, protocols, { headers });
  connectPort(port, socket);
  return socket;
}
