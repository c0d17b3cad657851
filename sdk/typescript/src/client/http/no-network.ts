// The import `#network` resolves to this file in browsers and edge runtimes, whose own `fetch` handles proxies.

import type { Disk, HttpRoute, Socket, SocketOpener } from "./runtime-interfaces.js";

declare const WebSocket: new (url: string) => Socket;

export const routeTo = (_url: string): HttpRoute | undefined => undefined;
export const uploadRouteTo = routeTo;
export const disk: Disk | undefined = undefined;

/** Sends the key in the URL, because a browser cannot set the headers of a WebSocket. */
export const socketOpener = (): Promise<SocketOpener> =>
  Promise.resolve((url, key) => new WebSocket(`${url}&api_key=${encodeURIComponent(key)}`));
