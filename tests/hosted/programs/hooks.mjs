// Agents that show when their hooks run, and that go wrong on request.

import { setTimeout as sleep } from "node:timers/promises";
import { inspect } from "node:util";
import { Agent, callable, getCurrentAgent } from "muster-agents";

export { Counter, Echo } from "./agents.mjs";

const MIB = 1024 * 1024;
const starts = new Map();

/** Throws in the hook that is the instance's name. */
export class Thrower extends Agent {
  initialState = 0;

  #maybe(hook, result) {
    if (hook === this.name) throw new Error(`secret of ${hook}`);
    return result;
  }

  onStart() {
    starts.set(this.name, (starts.get(this.name) ?? 0) + 1);
    if (starts.get(this.name) <= 2) this.#maybe("onStart");
  }

  getConnectionTags = () => this.#maybe("getConnectionTags", []);
  shouldConnectionBeReadonly = () => this.#maybe("shouldConnectionBeReadonly", false);
  shouldSendProtocolMessages = () => this.#maybe("shouldSendProtocolMessages", true);
  onConnect = async () => this.#maybe("onConnect");
  onMessage = async () => this.#maybe("onMessage");
  onClose = () => this.#maybe("onClose");
  onRequest = () => this.#maybe("onRequest");
  validateStateChange = () => this.#maybe("validateStateChange");
  onStateChanged = async () => this.#maybe("onStateChanged");

  onError(...args) {
    console.log(`onError with ${args.length}: ${args.at(-1).message}`);
  }

  @callable() write(state) {
    this.setState(state);
    return this.state;
  }
}

export class BothNames extends Agent {
  onStateChanged() {}
  onStateUpdate() {}
}

export class Careless extends Agent {
  @callable() attempt(what) {
    const { connection } = getCurrentAgent();
    return {
      text: () => connection.send("ü".repeat(MIB / 2 + 1)),
      bytes: () => this.broadcast(new Uint8Array(MIB + 1)),
      escapes: () => connection.send("\0".repeat(MIB)),
      state: () => this.setState("x".repeat(MIB)),
      noState: () => this.setState(undefined),
      connectionState: () => connection.setState("x".repeat(16 * 1024)),
      code: () => connection.close(1006),
      reason: () => connection.close(4000, "x".repeat(124)),
      result: () => "x".repeat(5 * MIB),
      bigint: () => this.sql`SELECT 9007199254740993 AS id`,
      bigintState: () => this.setState({ id: 1n }),
      bigintPayload: () => this.schedule(60, "attempt", 1n),
      setInState: () => this.setState({ room: { members: new Set(["ada"]) } }),
      functionInConnection: () => connection.setState({ leave() {} }),
      payload: () => this.schedule(60, "attempt", "x".repeat(65 * 1024)),
      largest: () => connection.send("x".repeat(MIB)),
      surrogate: () => {
        connection.send("a\ud83d \\ud83d 😀");
        this.setState("\ud83d");
        return "\udc00";
      },
    }[what]();
  }

  @callable() stray() {
    Promise.reject(new Error("a stray rejection"));
    setTimeout(() => {
      throw new Error("a stray exception");
    });
  }
}

export class Streamer extends Agent {
  #produced = 0;

  @callable({ streaming: true, description: "Ends after it has returned" }) later(stream) {
    setTimeout(
      () =>
        console.log("stream said", stream.send(1), stream.end(2), stream.send(3), stream.end(), stream.error("late")),
      10,
    );
  }

  @callable({ streaming: true }) broken(stream) {
    stream.send(1);
    throw new Error("it broke");
  }

  @callable({ streaming: true }) async endless(stream) {
    while (stream.send("more")) await sleep(20);
    console.log("the endless stream ended");
  }

  @callable() produced() {
    return this.#produced;
  }

  @callable() describe() {
    return Object.fromEntries(this.getCallableMethods());
  }

  onRequest(request) {
    const pull = (controller) => {
      controller.enqueue(new Uint8Array(MIB));
      if ((this.#produced += 1) === 48) controller.close();
    };
    return new Response(
      new ReadableStream({
        pull,
        cancel: () => console.log(`${this.name} cancelled, aborted ${request.signal.aborted}`),
      }),
    );
  }
}

export class Witness extends Agent {
  onConnect(connection) {
    console.log(`onConnect ${connection.id}`);
  }

  async onMessage(connection) {
    connection.send("working");
    await sleep(1_000);
    connection.send("too late");
    connection.setState("too late");
    console.log(`onMessage ${connection.id}`);
  }

  onClose(connection, code, reason, wasClean) {
    console.log(`onClose ${connection.id} ${code} ${reason} ${wasClean}`);
  }

  onError(connection, error) {
    console.log(`onError ${connection.id} ${error instanceof Error}`);
  }
}

/** Sleeps after SLEEP_AFTER_MS, or else after the default time. */
export class Sleeper extends Agent {
  static options = process.env.SLEEP_AFTER_MS ? { sleepAfterMs: Number(process.env.SLEEP_AFTER_MS) } : {};

  onStart() {
    this.signal.addEventListener("abort", () => console.log(`${this.name} sleeps`));
    this.setState({ starts: (this.state?.starts ?? 0) + 1 });
  }

  getConnectionTags = () => ["blue"];
  onConnect = (connection) => void connection.setState({ user: "ada" });
  onMessage = (connection) =>
    connection.send(JSON.stringify({ ...this.state, ...connection.state, tags: connection.tags }));

  @callable() async stay() {
    await this.keepAlive();
  }
}

/** Keeps values that JSON would change. */
export class Keeper extends Agent {
  static options = { sleepAfterMs: 200 };
  #hasKept = false;

  onStart() {
    this.signal.addEventListener("abort", () => this.#hasKept && console.log(`${this.name} sleeps with its states`));
  }

  // This state is set before the connection is admitted.
  getConnectionTags(connection) {
    if (connection.id === "early") connection.setState({ roles: new Set(["editor"]), id: 2n ** 60n, at: new Date(0) });
    return [];
  }

  @callable() keep() {
    this.#hasKept = true;
    this.setState({ at: new Date(0), ratio: NaN, none: undefined });
    this.getConnection("late").setState({ name: "\ud83d" });
    return this.show();
  }

  @callable() show() {
    const states = [this.state, this.getConnection("early").state, this.getConnection("late").state];
    return states.map((state) => inspect(state, { breakLength: Infinity }));
  }
}

/** Keeps a list of its clients by id, and takes its time to remove one. */
export class Register extends Agent {
  events = [];

  getConnectionTags(connection, { request }) {
    if (request.url.includes("banned")) connection.close(4003);
    return [];
  }

  async onConnect(connection, { request }) {
    this.events.push(`open ${connection.id}`);
    if (request.url.includes("linger")) await new Promise((resolve) => (this.endLingering = resolve));
  }

  async onClose(connection, code) {
    this.endLingering?.();
    await sleep(50);
    this.events.push(`close ${connection.id} ${code}`);
  }

  @callable() history() {
    return this.events;
  }
}

export class Lobby extends Agent {
  @callable() lock(id, readonly) {
    this.setConnectionReadonly(this.getConnection(id), readonly);
  }

  onClose() {
    this.broadcast(`${[...this.getConnections()].length} left`);
  }
}

/** Closes every connection with the code that is the instance's name. */
export class LateGuard extends Agent {
  initialState = "private";

  onConnect(connection) {
    connection.close(Number(this.name));
  }
}
