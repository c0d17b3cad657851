// Tracks which connection holds each connection id.
//
// A client keeps its id when it reconnects, and its old connection may not have closed yet. The new connection then
// replaces the old one. Clients choose their own ids, so one caller could pick the id of another. A connection
// therefore replaces another only if both belong to the same caller. Between anonymous clients, Muster itself turns the
// new connection away if the old one answers a ping.

import type { Connection } from "./connection.js";

/** The state of one connection id. */
export class IdHolder {
  /** The newest connection with this id that has passed the agent's access checks. */
  connection: Connection;
  /** The number of that connection's `connect` event, or 0 if it was already open when the instance started. */
  connectEvent: number;
  /** The connection that the agent believes to be open: `onConnect` has been called for it, but `onClose` has not. */
  announced: Connection | undefined;
  #lastHook: Promise<void> | undefined;

  constructor(connection: Connection, connectEvent: number) {
    this.connection = connection;
    this.connectEvent = connectEvent;
  }

  /** Runs `hook` after the earlier hooks for this id have finished. */
  runInTurn(hook: () => Promise<void>): Promise<void> {
    const result = this.#lastHook ? this.#lastHook.then(hook) : hook();
    const onSettled = (): void => {
      if (this.#lastHook === settled) this.#lastHook = undefined;
    };
    const settled: Promise<void> = result.then(onSettled, onSettled);
    this.#lastHook = settled;
    return result;
  }
}

const keyOf = ({ caller, id }: Connection): string => `${caller?.agent_id ?? ""}/${caller?.user_id ?? ""}/${id}`;

export class ConnectionIds {
  readonly #holders = new Map<string, IdHolder>();

  get(connection: Connection): IdHolder | undefined {
    return this.#holders.get(keyOf(connection));
  }

  /** Records a connection that was already open when the instance started. */
  restore(connection: Connection): void {
    if (this.get(connection)) return;
    this.claim(connection, 0).holder.announced = connection;
  }

  /**
   * Assigns the id to a connection that has just passed the agent's access checks. If another connection has the same
   * id, the older of the two is returned as `replaced`. Access checks can finish out of order, so the older one may be
   * `connection` itself.
   */
  claim(connection: Connection, connectEvent: number): { holder: IdHolder; replaced?: Connection } {
    let holder = this.get(connection);
    if (!holder) {
      holder = new IdHolder(connection, connectEvent);
      this.#holders.set(keyOf(connection), holder);
      return { holder };
    }
    if (holder.connectEvent > connectEvent) return { holder, replaced: connection };

    const replaced = holder.connection;
    holder.connection = connection;
    holder.connectEvent = connectEvent;
    return { holder, replaced };
  }

  /** Frees a connection's id, unless another connection holds the id. */
  release(connection: Connection): void {
    if (this.get(connection)?.connection === connection) this.#holders.delete(keyOf(connection));
  }
}
