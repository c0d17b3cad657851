// A subscription to a realtime channel. It owns one WebSocket at a time, reconnects when that is lost, and keeps the
// events until the application reads them.

import { socketOpener } from "#network";
import {
  Conflict,
  InvalidRequest,
  MessagesMissed,
  MusterError,
  NotFound,
  Unauthorized,
  Unavailable,
} from "../errors.js";
import { type Api, backOff } from "../http/api.js";
import type { Socket, SocketOpener } from "../http/runtime-interfaces.js";
import { isVersionError } from "../http/version.js";
import { checkOptionNames } from "../option-names.js";
import { randomKey } from "../values.js";
import type { ChannelEvent, SubscribeOptions } from "./events.js";
import { explainRejectedKey } from "./requests.js";
import { Resumption, type ServerFrame } from "./resumption.js";

const PING_MS = 10_000;
const SILENT_PINGS_MAX = 2;
const FIRST_CONNECTS_MAX = 6;
/** At either limit, the connection is closed until the application has read the waiting events. */
const UNREAD_EVENTS_MAX = 10_000;
const UNREAD_CHARS_MAX = 16 * 1024 * 1024;
const SUBSCRIBE_ID = "subscribe";

const INVALID_KEY_CLOSE_CODES = [4001, 4002];
const FINAL_CLOSE_CODES = [4003, 4012, 4020];
/** An error frame has no HTTP status. These are the classes that the same codes have in a REST request. */
const ERROR_CLASSES: Record<string, typeof MusterError> = {
  action_not_permitted: Unauthorized,
  backend_error: Unavailable,
  channel_not_authorized: Unauthorized,
  channel_reserved: Unauthorized,
  internal_error: Unavailable,
  invalid_channel: InvalidRequest,
  invalid_request: InvalidRequest,
  not_enabled: Conflict,
  peer_not_found: NotFound,
  recipient_busy: Conflict,
};

function errorOf({ code = "invalid_response", message = code }: ServerFrame): MusterError {
  const ErrorClass = ERROR_CLASSES[code] ?? MusterError;
  return new ErrorClass(message, code);
}

interface Connection {
  socket: Socket;
  isWelcomed: boolean;
  /** Closes the socket, and makes it ignore further frames. */
  end: (error: MusterError) => void;
}

/**
 * The events of a channel, which you read with `for await`. Leaving the loop closes the subscription. If you do not
 * read it in a loop, call `close`.
 */
export class Subscription<Event extends ChannelEvent = ChannelEvent> {
  readonly #api: Api;
  readonly #channel: string;
  readonly #options: SubscribeOptions;
  readonly #resumption: Resumption;
  readonly #unread: { event: ChannelEvent; chars: number }[] = [];
  /** Settles each direct message that the server has not answered, by request id. */
  readonly #sends = new Map<string, (error?: MusterError) => void>();
  readonly #waiters: (() => void)[] = [];
  #unreadChars = 0;
  #connection: Connection | undefined;
  #failures = 0;
  #hasSubscribed = false;
  #hasEnded = false;
  /** What to throw once the unread events have been read. */
  #failure: { error: unknown } | undefined;

  private constructor(api: Api, channel: string, options: SubscribeOptions) {
    this.#api = api;
    this.#channel = channel;
    this.#options = options;
    this.#resumption = new Resumption(channel, options);
  }

  /**
   * Resolves when the server has confirmed the subscription.
   * @internal
   */
  static async open(api: Api, channel: string, options: SubscribeOptions): Promise<Subscription> {
    checkOptionNames("subscribe()", options, ["since", "last", "group", "signal", "presence", "direct", "gaps"]);
    options.signal?.throwIfAborted();
    const subscription = new Subscription(api, channel, options);
    options.signal?.addEventListener("abort", subscription.#abort);
    subscription.#stayConnected().catch((error: unknown) => subscription.#end({ error }));

    await subscription.#until(() => subscription.#hasSubscribed);
    if (!subscription.#hasSubscribed) throw subscription.#failure?.error;
    return subscription;
  }

  /** Returns the next event, or is `done` after `close`. Throws the error that has ended the subscription. */
  async next(): Promise<IteratorResult<Event, undefined>> {
    for (;;) {
      const oldest = this.#unread.shift();
      if (oldest) {
        this.#unreadChars -= oldest.chars;
        this.#notify();
        return { done: false, value: oldest.event as Event };
      }

      if (this.#failure) throw this.#failure.error;
      if (this.#hasEnded) return { done: true, value: undefined };
      await this.#until(() => this.#unread.length > 0);
    }
  }

  /** Yields the events, and closes the subscription when the loop ends. */
  async *[Symbol.asyncIterator](): AsyncGenerator<Event, void> {
    try {
      for (let result = await this.next(); !result.done; result = await this.next()) yield result.value;
    } finally {
      this.close();
    }
  }

  /**
   * Sends a direct message over this subscription's connection. Unlike `client.sendToPeer`, this also works with a
   * peer's token or a publishable key, so a browser can use it to reply.
   */
  async sendToPeer(peerId: string, data: unknown): Promise<void> {
    const connection = this.#connection;
    if (!connection?.isWelcomed) {
      throw new Unavailable("The message was not sent, because the subscription is not connected.", "unreachable");
    }

    const requestId = randomKey();
    connection.socket.send(JSON.stringify({ type: "send", to: peerId, data: data ?? null, requestId }));
    await new Promise<void>((resolve, reject) => {
      this.#sends.set(requestId, (error) => (error ? reject(error) : resolve()));
    });
  }

  /** Ends the subscription, closes its connection, and discards the unread events. */
  close(): void {
    this.#unread.length = 0;
    this.#end(undefined);
  }

  readonly #abort = (): void => {
    this.#unread.length = 0;
    this.#end({ error: this.#options.signal?.reason });
  };

  #end(failure: { error: unknown } | undefined): void {
    if (this.#hasEnded) return;
    this.#hasEnded = true;
    this.#failure = failure;
    this.#options.signal?.removeEventListener("abort", this.#abort);
    this.#connection?.end(new MusterError("The subscription has ended.", "closed"));
    this.#notify();
  }

  #notify(): void {
    for (const wake of this.#waiters.splice(0)) wake();
  }

  /** Waits until the condition holds or the subscription ends. */
  async #until(condition: () => boolean): Promise<void> {
    while (!this.#hasEnded && !condition()) await new Promise<void>((wake) => this.#waiters.push(wake));
  }

  #isFull(): boolean {
    return this.#unread.length >= UNREAD_EVENTS_MAX || this.#unreadChars >= UNREAD_CHARS_MAX;
  }

  async #stayConnected(): Promise<void> {
    const open = await socketOpener();
    let wasKeyRejected = false;

    while (!this.#hasEnded) {
      const error = await this.#connect(open);
      if (!error || this.#hasEnded) return;

      // A key function gets a second chance to return a valid key.
      const isKeyRejected = error.code === "unauthorized";
      if (isKeyRejected && (wasKeyRejected || !this.#api.key.isRenewable)) await explainRejectedKey(this.#api);
      wasKeyRejected = isKeyRejected;

      const mayRetry = this.#hasSubscribed || this.#failures < FIRST_CONNECTS_MAX;
      if (!isKeyRejected && !(error instanceof Unavailable && mayRetry)) throw error;

      if (this.#isFull()) await this.#until(() => this.#unread.length === 0);
      else await backOff(this.#failures);
      this.#failures += 1;
    }
  }

  /** Serves one connection, and returns why it has ended. Returns `undefined` if the subscription has ended first. */
  async #connect(open: SocketOpener): Promise<MusterError | undefined> {
    let credential: string;
    try {
      await this.#api.checkVersion();
      credential = await this.#api.socketCredential(await this.#nextKey());
    } catch (error) {
      if (error instanceof Unavailable) return error;
      throw error;
    }

    if (this.#hasEnded) return undefined;
    const url = `${this.#api.url.replace("http", "ws")}/v1/listen?direct=${Boolean(this.#options.direct)}`;
    return this.#read(open(url, credential));
  }

  async #nextKey(): Promise<string> {
    try {
      return await this.#api.key.current();
    } catch (error) {
      // The outage that has broken the connection may also keep a key function from fetching a new key.
      if (this.#hasSubscribed) return this.#api.key.latest;
      throw error;
    }
  }

  /** Reads the frames of one connection, and returns why the connection has ended. */
  #read(socket: Socket): Promise<MusterError> {
    return new Promise((resolve) => {
      let silentPings = 0;
      const isCurrent = (): boolean => this.#connection === connection;

      const end = (error: MusterError): void => {
        if (!isCurrent()) return;
        this.#connection = undefined;
        clearInterval(pings);
        socket.close();

        const message = `The message may or may not have arrived, so it was not sent again. ${error.message}`;
        for (const settle of this.#sends.values()) settle(new MusterError(message, "delivery_unknown"));
        this.#sends.clear();
        resolve(error);
      };
      const connection: Connection = { socket, isWelcomed: false, end };
      this.#connection = connection;

      const pings = setInterval(() => {
        silentPings += 1;
        if (silentPings > SILENT_PINGS_MAX) end(this.#api.unreachable("the WebSocket was silent"));
        else if (connection.isWelcomed) socket.send('{"type":"ping"}');
      }, PING_MS);

      socket.addEventListener("error", ({ message, error }) => {
        end(isVersionError(error) ? error : this.#api.unreachable(message || "the WebSocket failed"));
      });
      socket.addEventListener("close", ({ code, reason }) => end(this.#closeError(connection, code, reason)));
      socket.addEventListener("message", ({ data }) => {
        silentPings = 0;
        try {
          if (isCurrent()) this.#receive(connection, String(data));
        } catch (error) {
          this.#end({ error });
        }
      });
    });
  }

  #closeError({ isWelcomed }: Connection, code: number, reason: string): MusterError {
    // A key that worked at first may only have expired or been replaced. The next connection will tell.
    if (INVALID_KEY_CLOSE_CODES.includes(code) && !isWelcomed) return new Unauthorized(reason, "unauthorized");
    if (FINAL_CLOSE_CODES.includes(code)) {
      return new MusterError(`Muster has ended the subscription: ${reason}`, "disconnected");
    }
    return this.#api.unreachable(reason || "the WebSocket was closed");
  }

  #receive(connection: Connection, text: string): void {
    const frame = JSON.parse(text) as ServerFrame;
    const { type, requestId = SUBSCRIBE_ID } = frame;

    if (type === "welcome") {
      connection.isWelcomed = true;
      const request = { type: "subscribe", channel: this.#channel, includeSenderMetadata: true };
      connection.socket.send(JSON.stringify({ ...request, ...this.#resumption.start(), requestId }));
    }

    if ((type === "ack" || type === "error") && requestId !== SUBSCRIBE_ID) {
      this.#sends.get(requestId)?.(type === "error" ? errorOf(frame) : undefined);
      this.#sends.delete(requestId);
      return;
    }
    if (type === "error") return connection.end(errorOf(frame));

    if (type === "ack") {
      this.#hasSubscribed = true;
      this.#failures = 0;
    }
    this.#enqueue(this.#resumption.receive(frame), text.length);
    if (this.#isFull()) connection.end(this.#api.unreachable("too many events were unread"));
  }

  #enqueue(events: ChannelEvent[], frameChars: number): void {
    const chars = Math.ceil(frameChars / events.length);
    for (const event of events) {
      if (event.type === "gap" && !this.#options.gaps) {
        const advice = "Pass `gaps: true` to get an event instead of this error.";
        throw new MessagesMissed(`${event.message} ${advice}`, "messages_missed", { reason: event.reason });
      }
      this.#unread.push({ event, chars });
      this.#unreadChars += chars;
    }
    this.#notify();
  }
}
