// What the official client of the realtime channels needs: a WebSocket that a test can cut, and a peer connection for rooms without media.

import { WebSocket } from "ws";

/** The sockets that clients have opened, so that a connection can be cut under a client, which does not know of it. */
export const sockets = [];

globalThis.WebSocket = class extends WebSocket {
  constructor(...args) {
    super(...args);
    sockets.push(this);
  }
};

/** Enough of a peer connection for rooms without media. */
export class NoMedia {
  connectionState = "new";
  signalingState = "stable";
  iceConnectionState = "new";
  localDescription = null;
  remoteDescription = null;
  addEventListener() {}
  removeEventListener() {}
  getSenders() {
    return [];
  }
  close() {
    this.connectionState = "closed";
  }
}
