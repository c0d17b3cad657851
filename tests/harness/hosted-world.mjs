// A node, hosts and clients that end together, whatever becomes of the test.

import { after, before } from "node:test";
import { isDeepStrictEqual } from "node:util";
import { client, Hosting, messages } from "./hosting.mjs";
import { Server, until } from "./server.mjs";

/** Sizes that a test reaches quickly. */
export const SMALL = ["limits.hosted_message_bytes_max=1MiB", "limits.hosted_database_bytes_max=10MiB"];

export class World {
  #endings = [];

  /** For all tests of the surrounding `describe`; `prepare` starts the hosts. */
  static ofSuite(prepare, set) {
    const world = new World();
    before(async () => {
      await world.#start(set);
      await prepare(world);
    });
    after(() => world.#end());
    return world;
  }

  /** For one test, which may then kill what it likes. */
  static async ofTest(t, set) {
    const world = new World();
    t.after(() => world.#end());
    await world.#start(set);
    return world;
  }

  async #start(set) {
    this.server = await Server.start({ set });
    this.atEnd(() => this.server.end());
    this.address = `127.0.0.1:${this.server.port}`;
    this.owner = await this.server.user();
    this.agent = await this.server.agent({ owner: this.owner });
  }

  async #end() {
    for (const ending of this.#endings.reverse()) await ending();
  }

  atEnd(ending) {
    this.#endings.push(ending);
  }

  /** Starts a host; the latest is `hosting`. */
  async host(file, options) {
    return this.#keep(await Hosting.start(this.server, this.agent, { file, ...options }));
  }

  async hostProject(folder, options) {
    return this.#keep(await Hosting.startProject(this.server, this.agent, folder, options));
  }

  #keep(hosting) {
    this.atEnd(() => hosting.kill());
    this.hosting = hosting;
    return hosting;
  }

  connect(agent, name, options) {
    const connected = client(this.server, agent, name, options);
    this.atEnd(() => connected.close());
    return connected;
  }

  /** A client that has been greeted. */
  async ready(agent, name, options) {
    const connected = this.connect(agent, name, options);
    await until(`${agent}/${name} greets`, () => connected.identified);
    return connected;
  }

  fetch(path, init) {
    return fetch(`${this.server.url}/agents/${path}`, init);
  }

  logged(text) {
    return until(`the host logs ${text}`, () => this.hosting.logs.includes(text));
  }
}

/** Waits until `read` gives what is expected; a failure shows what it gave last. */
export async function becomes(read, expected, ms) {
  let last;
  await until(JSON.stringify(expected), async () => isDeepStrictEqual((last = await read()), expected), ms).catch(
    (error) => {
      throw new Error(`${error.message}, but it is ${JSON.stringify(last)}`, { cause: error });
    },
  );
}

/** Sends a message, and gives the next one of the agent's code. */
export async function exchange(connected, message) {
  const heard = messages(connected).length;
  connected.send(message);
  await until("an answer", () => messages(connected).length > heard);
  return messages(connected)[heard];
}
