// Opens a WebSocket through a tunnel (a connection to another object by way of Muster). The first message in each
// direction is the HTTP request or response, and all later messages belong to the socket.

import { deserialize, serialize } from "../clone.js";
import type { HeaderList } from "../frames.js";
import { headOf } from "../http.js";
import type { Sink } from "../tunnels.js";
import { UpgradeResponse } from "./messages.js";
import { disconnected } from "./rpc/session.js";
import { portOf, WebSocketPair } from "./socket.js";

type HandshakeResult = { status: number; headers: HeaderList; body: ArrayBuffer | null } | Error;

export function openSocket({ url, method, headers }: Request, open: (receiver: Sink) => Sink): Promise<Response> {
  return new Promise((resolve, reject) => {
    const { 0: webSocket, 1: peerSocket } = new WebSocketPair();
    const port = portOf(peerSocket);
    let hasResponse = false;

    const settle = (result: HandshakeResult) => {
      hasResponse = true;
      if (result instanceof Error) return reject(result);
      resolve(
        result.status === 101 ? new UpgradeResponse(null, { ...result, webSocket }) : new Response(result.body, result),
      );
    };

    const tunnel = open({
      send: (message) => (hasResponse ? port.send(message) : settle(deserialize(message as string) as HandshakeResult)),
      close(code, reason) {
        reject(disconnected(code, reason));
        port.close(code, reason);
        tunnel.close(code, reason);
      },
    });

    tunnel.send(JSON.stringify([url, { method, headers: [...headers] }]));
    port.listen(tunnel);
  });
}

export const readRequest = (message: string): Request => new Request(...(JSON.parse(message) as [string, RequestInit]));

export const writeResponse = async (response: Response): Promise<string> =>
  serialize({ ...headOf(response), body: response.body && (await response.arrayBuffer()) });
