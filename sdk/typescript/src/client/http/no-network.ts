// The import `#network` resolves to this file in browsers and edge runtimes, whose own `fetch` handles proxies.

import type { Disk, HttpRoute, Socket, SocketOpener } from "./runtime-interfaces.js";

declare const WebSocket: new (url: string) => Socket;

export const routeTo = (_url: string): HttpRoute | undefined => undefined;
export const uploadRouteTo = routeTo;
export const disk: Disk | undefined = undefined;

/**
 * A page may be unable to reach the route `/api/v1/version`, for example behind a proxy that forwards only some paths.
 * The server still checks the version in the header of each request.
 */
export const asksForVersion: boolean = false;

/** A browser cannot set the headers of a WebSocket. */
export const sendsCredentialInUrl: boolean = true;

export const socketOpener = (): Promise<SocketOpener> =>
  Promise.resolve((url, key) => new WebSocket(`${url}&api_key=${encodeURIComponent(key)}`));
