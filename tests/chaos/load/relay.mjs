// The network of the roaming clients: a TCP relay on loopback, which can vanish without a close.

import { once } from "node:events";
import net from "node:net";

/** How long the server's side of a vanished connection stays open after the clients are back, ms. */
const LINGER_MS = 30_000;

export class Relay {
  #connections = new Set();
  #isGone = false;

  /** A relay to the server at the URL `target`. */
  static async start(target) {
    const relay = new Relay();
    const { hostname, port } = new URL(target);
    const server = net.createServer({ noDelay: true }, (near) => relay.#accept(near, hostname, Number(port)));
    await once(server.listen(0, "127.0.0.1"), "listening");
    relay.url = `http://127.0.0.1:${server.address().port}`;
    return relay;
  }

  #accept(near, host, port) {
    if (this.#isGone) {
      near.destroy();
      return;
    }
    const far = net.connect({ host, port, noDelay: true });
    const connection = { near, far, isSilent: false };
    this.#connections.add(connection);

    const forward = (from, to) => {
      from.on("error", () => {});
      from.on("data", (data) => connection.isSilent || to.write(data));
      from.on("close", () => {
        if (connection.isSilent) return;
        this.#connections.delete(connection);
        to.destroySoon();
      });
    };
    forward(near, far);
    forward(far, near);
  }

  /** Open connections carry nothing more, and new connections fail. Neither side sees a close. */
  vanish() {
    this.#isGone = true;
    for (const connection of this.#connections) connection.isSilent = true;
  }

  /** The clients notice that their old connections are dead, and can connect again. The server notices much later. */
  reappear() {
    this.#isGone = false;
    for (const { near, far } of this.#connections) {
      near.destroy();
      setTimeout(() => far.destroy(), LINGER_MS);
    }
    this.#connections.clear();
  }
}
