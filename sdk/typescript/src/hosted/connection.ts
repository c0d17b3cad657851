// A client's connection to a hosted agent. The Muster server owns the socket, which stays open even if this process
// ends.
//
// Sending, closing and changing the connection's state all work by sending a JSON message (a frame) to the server.

import { isJson } from "./call-values.js";
import { checkSize, messageField, type WSMessage } from "./encoding.js";
import type { Caller, ListedConnection } from "./frames.js";
import type { Instance } from "./instance.js";
import { encodeConnectionState, decodeConnectionState, hasChangedFrom } from "./stored-state.js";

const POLICY_VIOLATION = 1008;
const STATE_BYTES_MAX = 16 * 1024;
export const REASON_BYTES_MAX = 123;
export const TAGS_MAX = 10;
export const TAG_LENGTH_MAX = 256;

export const isCloseCode = (code: number) =>
  Number.isInteger(code) &&
  ((code >= 1000 && code <= 1003) || (code >= 1007 && code <= 1013) || (code >= 3000 && code <= 4999));

// Clients do not reconnect after a close code of 4000 or higher. With a lower code, two live clients with the same id
// would keep reconnecting and replacing each other.
/** @internal */
export const REPLACED = { code: 4409, reason: "Replaced by a newer connection with the same id" };

/** Information about a new connection. */
export interface ConnectionContext {
  /** The request with which the client connected. */
  request: Request;
  /** The authenticated caller. This field is set only if the class's `access` option is "owner" or "credential". */
  caller?: Caller | undefined;
}

/** The WebSocket connection of one client. */
export class Connection<State = unknown> {
  readonly OPEN = 1;
  readonly CLOSED = 3;
  /** The connection id. The client chooses this id, so do not use it for authentication. */
  readonly id: string;
  /** The URL that the client connected to. */
  readonly uri: string;
  /** The authenticated caller. This field is set only if the class's `access` option is "owner" or "credential". */
  readonly caller: Caller | undefined;
  /** @internal */
  readonly number: number;
  readonly #instance: Instance;
  #tags: string[];
  #state: State | null;
  /** The state in the encoding in which Muster stores it. */
  #stored: unknown;
  /** The JSON text of the state when it was stored. It is undefined if the state needs a structured clone. */
  #storedText: string | undefined;
  #readonly: boolean;
  #protocol: boolean;
  /**
   * Whether the agent's hooks have accepted the client. Until they have, no `connection` frame may be sent, because the
   * first such frame makes Muster send the instance's name and state to the client.
   */
  #admitted: boolean;
  #open = true;
  #isRejected = false;

  /** @internal */
  constructor(instance: Instance, listed: ListedConnection, admitted: boolean) {
    this.#instance = instance;
    this.number = listed.c;
    this.id = listed.id;
    this.uri = listed.url;
    this.caller = listed.caller ?? undefined;
    this.#tags = [...new Set([listed.id, ...(listed.tags ?? [])])];
    this.#stored = listed.state ?? null;
    this.#state = decodeConnectionState(this.#stored) as State | null;
    this.#rememberStoredText();
    this.#readonly = listed.readonly ?? false;
    this.#protocol = listed.protocol ?? true;
    this.#admitted = admitted;
  }

  /**
   * The tags of this connection. The first tag is always the connection id. The other tags come from your
   * `getConnectionTags` hook.
   */
  get tags(): readonly string[] {
    return this.#tags;
  }

  /** The name of the instance that the client is connected to, such as "lobby". */
  get server(): string {
    return this.#instance.name;
  }

  /**
   * The value that you saved with `connection.setState`. Muster stores a copy of the value (a structured clone) until
   * the connection closes.
   */
  get state(): State | null {
    return this.#state;
  }

  /** Replaces the state of this connection, and returns the new state. */
  setState(next: State | null | ((previous: State | null) => State | null)): State | null {
    this.#instance.checkAwake();
    const state =
      (typeof next === "function" ? (next as (previous: State | null) => State | null)(this.#state) : next) ?? null;
    const { stored, value } = encodeConnectionState(state, STATE_BYTES_MAX);
    this.#stored = stored;
    this.#state = value as State | null;
    this.#rememberStoredText();
    this.#update({ state: stored });
    return this.#state;
  }

  #rememberStoredText(): void {
    this.#storedText = isJson(this.#state) ? JSON.stringify(this.#state) : undefined;
  }

  /**
   * Returns whether the agent's code has modified the state in place.
   *
   * @internal
   */
  hasUnstoredChange(): boolean {
    return this.#storedText !== undefined && hasChangedFrom(this.#storedText, this.#state);
  }

  get readyState(): number {
    return this.#open ? this.OPEN : this.CLOSED;
  }

  /** Does nothing, because the connection is already open. */
  accept(): void {}

  /** Sends a message to the client. The message is dropped if the client has disconnected. */
  send(message: WSMessage): void {
    if (this.#open) {
      this.#instance.checkAwake();
      this.#instance.sendFields(
        "send",
        `"to":${this.number},${messageField(message, this.#instance.sizes.messageBytesMax)}`,
      );
    }
  }

  /** Closes the socket. */
  close(code = 1000, reason = ""): void {
    if (!this.#open) return;
    this.#instance.checkAwake();
    if (!isCloseCode(code)) {
      throw new RangeError(
        `${code} is not a close code that an application can send: use 1000, or a code from 3000 to 4999`,
      );
    }

    this.#instance.send("close", {
      c: this.number,
      code,
      reason: checkSize("The close reason", String(reason), REASON_BYTES_MAX),
    });

    this.#open = false;
    this.#isRejected = code === POLICY_VIOLATION || code >= 3000;
  }

  /**
   * Whether the agent has closed the connection with a code that applications use for a failed access check.
   *
   * @internal
   */
  get isRejected(): boolean {
    return this.#isRejected;
  }

  /** @internal */
  get readonly(): boolean {
    return this.#readonly;
  }

  /** @internal */
  get protocol(): boolean {
    return this.#protocol;
  }

  /** @internal */
  setTags(extraTags: string[]): void {
    const tags = [...new Set([this.id, ...extraTags])];
    if (tags.length > TAGS_MAX) {
      throw new RangeError(`A connection can have at most ${TAGS_MAX - 1} tags in addition to its id`);
    }
    if (!tags.every((tag) => typeof tag === "string" && tag !== "" && tag.length <= TAG_LENGTH_MAX)) {
      throw new RangeError(`A tag must be a string of 1 to ${TAG_LENGTH_MAX} characters`);
    }
    this.#tags = tags;
  }

  /** @internal */
  setReadonly(readonly: unknown): void {
    this.#instance.checkAwake();
    this.#readonly = Boolean(readonly);
    this.#update({ readonly: this.#readonly });
  }

  /** @internal */
  admit(protocol: unknown): void {
    this.#admitted = true;
    this.#protocol = Boolean(protocol);
    this.#update({
      tags: this.#tags,
      readonly: this.#readonly,
      protocol: this.#protocol,
      state: this.#stored ?? undefined,
    });
  }

  // Unlike `close`, this sends the frame even if the connection is already closing. The frame stops Muster from sending
  // a `closed` event for the connection.
  /** @internal */
  closeAsReplaced(): void {
    this.#open = false;
    this.#instance.send("close", { c: this.number, ...REPLACED, replaced: true });
  }

  /** @internal */
  markClosed(): void {
    this.#open = false;
  }

  #update(changes: object): void {
    if (this.#open && this.#admitted) this.#instance.send("connection", { c: this.number, ...changes });
  }
}
