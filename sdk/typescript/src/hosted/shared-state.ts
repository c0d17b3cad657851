// The state that a hosted agent instance shares with its clients. Only the host writes the state. A client can request
// a change, and the host may reject it.
//
// The host is this process, which runs the instance. It sends each new value to the Muster server, which stores the
// value and forwards it to the clients.

import type { Connection } from "./connection.js";
import { eventContexts } from "./context.js";
import type { Instance } from "./instance.js";
import { encodeSharedState, hasChangedFrom } from "./stored-state.js";
import type { Reply } from "./reply.js";

const READONLY = "Connection is readonly";
const REJECTED = "State update rejected";

/** The classes that have been warned about. One warning is enough for all instances of a class. */
const warnedClasses = new Set<string>();

export class SharedState {
  readonly #instance: Instance;
  #value: unknown;
  /** The JSON text of the stored value. It is undefined until the agent's code has had access to the value. */
  #storedText: string | undefined;

  constructor(instance: Instance, stored: unknown) {
    this.#instance = instance;
    this.#value = stored;
  }

  get(): unknown {
    this.initialize();
    if (this.#value === undefined) return this.#instance.agent.initialState;
    this.#storedText ??= JSON.stringify(this.#value);
    return this.#value;
  }

  get exists(): boolean {
    return this.#value !== undefined;
  }

  /** Returns whether the agent's code has modified the value in place. */
  hasUnstoredChange(): boolean {
    return this.#storedText !== undefined && hasChangedFrom(this.#storedText, this.#value);
  }

  /**
   * Stores the agent's `initialState` if the instance has no state yet. The initial state may contain a timestamp or a
   * random id. If it were not stored, it would change with every restart.
   */
  initialize(): void {
    if (this.#value !== undefined || this.#instance.isDestroyed) return;
    const { initialState } = this.#instance.agent;
    if (initialState === undefined) return;

    const { className, sizes } = this.#instance;
    const { text, value, problem } = encodeSharedState(initialState, sizes.messageBytesMax);

    // A problem in `initialState` gets a warning instead of an error, because throwing here would make every read of
    // the state fail.
    if (problem && !warnedClasses.has(className)) {
      warnedClasses.add(className);
      console.warn("%s.initialState: %s", className, problem);
    }
    this.#store(text, value, "server");
  }

  set(value: unknown): void {
    const scope = eventContexts.getStore();
    // A read-only client must not change the state indirectly, through the code that handles its call or message.
    if (scope?.forClient && scope.connection?.readonly) throw new Error(READONLY);
    this.#change(value, "server");
  }

  write(value: unknown, connection: Connection | undefined, reply: Reply): void {
    if (!connection) return reply.fail(REJECTED);
    if (connection.readonly) return reply.fail(READONLY);
    try {
      this.#change(value, connection);
    } catch (error) {
      this.#instance.log(error);
      reply.fail(REJECTED);
    }
  }

  #change(value: unknown, source: Connection | "server"): void {
    if (this.#instance.isDestroyed) throw new Error("The agent is destroyed");
    this.#instance.checkAwake();
    const verdict: unknown = this.#instance.agent.validateStateChange(value, source);
    // An `async` validator would throw only after the change had been applied, so it could never reject anything.
    if (verdict instanceof Promise) throw new TypeError("validateStateChange must be synchronous");

    const encoded = encodeSharedState(value, this.#instance.sizes.messageBytesMax);
    if (encoded.problem) throw new TypeError(encoded.problem);
    this.#store(encoded.text, encoded.value, source);
    void this.#instance.track(this.#notify(this.#value, source));
  }

  #store(text: string, value: unknown, source: Connection | "server"): void {
    const fields = `"value":${text}${source === "server" ? "" : `,"from":${source.number}`}`;
    this.#instance.sendFields("state", fields);
    this.#value = value;
    this.#storedText = text;
  }

  async #notify(value: unknown, source: Connection | "server"): Promise<void> {
    try {
      await this.#instance.agent.onStateChanged(value, source);
    } catch (error) {
      await this.#instance.report(error);
    }
  }
}
