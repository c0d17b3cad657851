// The same echo as a Durable Object.

import { DurableObject } from "cloudflare:workers";

export class EchoObject extends DurableObject {
  fetch() {
    const [client, server] = Object.values(new globalThis.WebSocketPair());
    this.ctx.acceptWebSocket(server);
    return new Response(null, { status: 101, webSocket: client });
  }

  webSocketMessage(socket, message) {
    socket.send(message);
  }
}
