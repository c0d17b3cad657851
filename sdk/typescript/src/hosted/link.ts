// The host's WebSocket connection to Muster. Frames are counted and acknowledged, so a session can resume after a brief
// disconnect without losing or repeating a frame. If it cannot resume, a new session starts.
//
// A host is a process that runs agent instances, and a frame is one JSON message. The host begins by sending a `hello`
// frame, and the server responds with `welcome`. Each side acknowledges frames by reporting how many it has received,
// in the field `got`.

import type { Socket } from "node:net";
import WebSocket from "ws";
import { encodeBatch } from "./frame-batch.js";
import { MusterError } from "../client/errors.js";
import type { Api } from "../client/http/api.js";
import { readRejection } from "../client/http/handshake-errors.js";
import { socketOptions } from "../client/http/network.js";
import { isVersionError, VERSION_HEADER } from "../client/http/version.js";
import { checkSize, json } from "./encoding.js";
import type { CountedFrame, Frame, IncomingFrame } from "./frames.js";
import { FrameBuffer } from "./frame-buffer.js";
import { INITIAL_SIZES, sizesOf } from "./size-limits.js";

/**
 * The host ends its session and stops its instances in two cases: it cannot reconnect within `RESUME_WITHIN_MS`, or it
 * receives nothing from Muster for `SILENCE_MAX_MS`. Muster's own timeouts are longer, so the instances have stopped
 * here before Muster starts them on another host.
 */
const RESUME_WITHIN_MS = 1_500;
const SILENCE_MAX_MS = 6_000;
const ACK_EVERY = { ms: 1_000, frames: 64, bytes: 1024 * 1024 };
const RECONNECT_MS = { resuming: 25, first: 200, max: 2_000 };
/** How long queued requests wait for a session before they fail. */
const OFFLINE_MAX_MS = 25_000;
/**
 * How long a shutdown waits for Muster to close the link. Muster may take 45 seconds: 30 for busy instances to finish,
 * and another 15 for their handlers.
 */
const DRAIN_MAX_MS = 50_000;
/** Larger than any frame that Muster's settings allow in practice. */
const INCOMING_BYTES_MAX = 1024 * 1024 * 1024;
// WebSocket close codes. `foreignClass` means that Muster rejects one of the host's classes, for example because
// another owner already uses that class name.
const CLOSE = { normal: 1000, protocolError: 1002, foreignClass: 4403 };

export interface LinkOptions {
  url: string;
  api: Api;
  hello: object;
  onFrame: (frame: CountedFrame) => void;
  /** Called when the session has ended. Its instances restart elsewhere, and its open requests get no response. */
  onLost: () => void;
}

/** Muster rejected this host permanently, so reconnecting will not help. */
export class Refused extends Error {
  override name = "Refused";

  /** @param code `server_too_old` or `library_too_old` if the versions do not work together, and otherwise `refused`. */
  constructor(
    message?: string,
    readonly code = "refused",
  ) {
    super(message);
  }
}

export class Link {
  sizes = INITIAL_SIZES;
  readonly #options: LinkOptions;
  readonly #ready = Promise.withResolvers<void>();
  readonly #closed = Promise.withResolvers<void>();
  #outbox = new FrameBuffer();
  #socket: WebSocket | undefined;
  #tcp: Socket | undefined;
  #session: string | undefined;
  #isWelcomed = false;
  #wasKeyRejected = false;
  /**
   * Counts disconnects. Before connecting, the host waits for the version check and the `key` function. If this count
   * changes during the wait, the host does not go on to connect.
   */
  #disconnects = 0;
  #flushPending = false;
  #draining = false;
  #ended = false;
  #receivedCount = 0;
  #sinceAck = { frames: 0, bytes: 0 };
  #lastReceivedAt = 0;
  #offlineMs = 0;
  #reconnectMs = RECONNECT_MS.first;
  /** The last message logged, so that an outage produces only one line. */
  #lastLogged: string | undefined;
  #timers: {
    heartbeat?: NodeJS.Timeout;
    reconnect?: NodeJS.Timeout;
    giveUp?: NodeJS.Timeout | undefined;
    drain?: NodeJS.Timeout;
  } = {};

  constructor(options: LinkOptions) {
    this.#options = options;
    // Mark both promises as handled, so that Node reports no unhandled rejection if nobody awaits them. Their errors
    // are logged anyway.
    void Promise.allSettled([this.ready, this.closed]);
  }

  get ready(): Promise<void> {
    return this.#ready.promise;
  }

  get closed(): Promise<void> {
    return this.#closed.promise;
  }

  get ended(): boolean {
    return this.#ended;
  }

  open(): void {
    if (this.#ended) return;
    this.#connect();
    this.#timers.heartbeat = setInterval(() => this.#heartbeat(), ACK_EVERY.ms);
  }

  checkFrameSize(frame: string): string {
    return checkSize("The data, written as JSON,", frame, this.sizes.frameBytesMax);
  }

  send(frame: string): void {
    this.#outbox.push(this.checkFrameSize(frame));
    this.#flushSoon();
  }

  waitForCapacity(): Promise<void> {
    return this.#outbox.waitForCapacity();
  }

  /** Asks Muster to stop all instances and then close the link. */
  drain(): void {
    if (this.#draining) return;
    this.#draining = true;
    if (this.#session === undefined) return this.end();
    this.send('{"t":"drain"}');
    this.#timers.drain = setTimeout(() => this.end(), DRAIN_MAX_MS);
  }

  end(error?: Error): void {
    if (this.#ended) return;
    this.#ended = true;
    for (const timer of Object.values(this.#timers)) clearTimeout(timer);
    this.#disconnect();
    this.#loseSession();
    this.#ready.reject(error ?? new Error("The host was closed"));
    if (!error) return this.#closed.resolve();
    this.#log(error.message);
    this.#closed.reject(error);
  }

  /**
   * Schedules a flush with `setImmediate`, which runs after the current handlers and their promise callbacks. All
   * frames that they send then go out in one write.
   */
  #flushSoon(): void {
    if (this.#flushPending) return;
    this.#flushPending = true;
    setImmediate(this.#flush);
  }

  readonly #flush = (): void => {
    this.#flushPending = false;
    if (!this.#isWelcomed || this.#socket?.readyState !== WebSocket.OPEN) return;
    const frames = this.#isAckDue() ? [this.#takeAck()] : [];
    for (let frame = this.#outbox.take(); frame !== undefined; frame = this.#outbox.take()) frames.push(frame);

    if (!this.#tcp) return frames.forEach((frame) => this.#socket?.send(frame));
    // Write directly to the TCP socket, bypassing `ws`. That is safe, because without compression `ws` writes each of
    // its own frames at once and in full, so the bytes cannot interleave.
    if (frames.length > 0) this.#tcp.write(encodeBatch(frames));
  };

  #connect(): void {
    const disconnects = this.#disconnects;
    this.#prepareConnection()
      .then(
        (key) => disconnects === this.#disconnects && this.#connectWith(key),
        (error: Error) => disconnects === this.#disconnects && this.#onPreparationFailed(error),
      )
      .catch((error: Error) => this.end(error));
  }

  /** Checks the server's version, and returns the key. */
  async #prepareConnection(): Promise<string> {
    const { api } = this.#options;
    await api.checkVersion();
    return api.key.current().catch((error: unknown) => {
      throw new Error(`the \`key\` function failed: ${String(error)}`);
    });
  }

  #onPreparationFailed(error: Error): void {
    if (isVersionError(error)) return this.#endAsRejected(error.message, error.code);
    // The message of a network error would repeat the address.
    const cause = error instanceof MusterError ? error.details.cause : undefined;
    this.#abandonSession(typeof cause === "string" ? cause : error.message);
  }

  #connectWith(key: string): void {
    const { url, hello } = this.#options;
    const socket = new WebSocket(url, "muster-host.1", {
      ...socketOptions(url),
      headers: { ...VERSION_HEADER, "x-api-key": key },
      maxPayload: INCOMING_BYTES_MAX,
      perMessageDeflate: false,
    });

    this.#socket = socket;
    this.#lastReceivedAt = performance.now();

    let failure: string | undefined;
    // Bun has its own implementation of `ws`, which does not expose the TCP socket.
    if (!process.versions.bun) socket.on("upgrade", (response) => (this.#tcp = response.socket));
    socket.on("open", () => {
      // On a slow network, a whole frame may take a long time to arrive. So count any received bytes as a sign that the
      // connection is alive.
      this.#tcp?.on("data", () => (this.#lastReceivedAt = performance.now()));
      socket.send(
        json({
          t: "hello",
          ...hello,
          ...(this.#session !== undefined && { resume: this.#session, got: this.#receivedCount }),
        }),
      );
    });

    socket.on("message", (data: Buffer) => {
      if (!this.#tcp) this.#lastReceivedAt = performance.now();
      if (socket === this.#socket) this.#receive(data);
    });

    socket.on("unexpected-response", (_request, response) => {
      void readRejection(response).then(({ description, versionError }) => {
        failure = description;
        if (versionError) this.#endAsRejected(versionError.message, versionError.code);
        if (response.statusCode === 401 || response.statusCode === 403) this.#onKeyRejected(description);
        socket.terminate();
      });
    });

    socket.on("error", (error: NodeJS.ErrnoException) => (failure ??= error.message || error.code));
    socket.on("close", (code, reason) => {
      if (socket === this.#socket) this.#onClosed(code, failure ?? `${code} ${reason.toString()}`.trim());
    });
  }

  #receive(data: Buffer): void {
    const frame = JSON.parse(data.toString()) as IncomingFrame;
    if (frame.t === "welcome") return this.#welcome(frame);
    if (frame.t === "ack") {
      this.#outbox.acknowledge(frame.got);
      return this.#flushSoon();
    }

    this.#receivedCount += 1;
    this.#sinceAck.frames += 1;
    this.#sinceAck.bytes += data.length;
    if (this.#isAckDue()) this.#flushSoon();
    this.#options.onFrame(frame);
  }

  #welcome(welcome: Frame<"welcome">): void {
    const { session, resumed, got } = welcome;
    this.sizes = sizesOf(welcome);
    if (!resumed && this.#session !== undefined) this.#loseSession();
    if (this.#ended) return;

    this.#cancelResumeTimeout();
    this.#session = session;
    this.#isWelcomed = true;
    this.#wasKeyRejected = false;
    this.#reconnectMs = RECONNECT_MS.first;

    this.#outbox.acknowledge(got);
    this.#outbox.rewind();
    this.#flushSoon();

    if (this.#lastLogged !== undefined) this.#log("connected to Muster");
    this.#lastLogged = undefined;
    for (const warning of welcome.warnings ?? []) console.error(`muster-agents: ${warning}`);
    this.#ready.resolve();
  }

  #isAckDue(): boolean {
    return this.#sinceAck.frames >= ACK_EVERY.frames || this.#sinceAck.bytes >= ACK_EVERY.bytes;
  }

  #takeAck(): string {
    this.#sinceAck = { frames: 0, bytes: 0 };
    return `{"t":"ack","got":${this.#receivedCount}}`;
  }

  #heartbeat(): void {
    this.#offlineMs = this.#session === undefined && !this.#outbox.isEmpty ? this.#offlineMs + ACK_EVERY.ms : 0;
    if (this.#offlineMs >= OFFLINE_MAX_MS) this.#loseSession();
    if (this.#socket && performance.now() - this.#lastReceivedAt > SILENCE_MAX_MS) {
      this.#abandonSession("the server stopped responding");
    } else if (this.#isWelcomed) {
      this.#socket?.send(this.#takeAck());
    }
  }

  #onClosed(code: number, why: string): void {
    if (code === CLOSE.foreignClass || (code === CLOSE.protocolError && !this.#isWelcomed)) {
      return this.#endAsRejected(why);
    }
    if (code === CLOSE.normal && this.#draining) return this.end();
    if (code === CLOSE.protocolError || this.#session === undefined) return this.#abandonSession(why);
    this.#timers.giveUp ??= setTimeout(() => this.#abandonSession(why), RESUME_WITHIN_MS);
    this.#reconnect(RECONNECT_MS.resuming);
  }

  /**
   * Handles Muster's rejection of the key. A key from a key function may only have expired, so the host tries once more
   * with a new key. A second rejection in a row ends the link.
   */
  #onKeyRejected(why: string): void {
    if (this.#wasKeyRejected || !this.#options.api.key.isRenewable) this.#endAsRejected(why);
    this.#wasKeyRejected = true;
  }

  #endAsRejected(why: string, code?: string): void {
    this.end(new Refused(`Muster rejected this host: ${why}`, code));
  }

  /**
   * Ends the session and reconnects. A connection in progress is dropped too, because it may be trying to resume this
   * session.
   */
  #abandonSession(why: string): void {
    this.#log(`no connection to ${this.#options.url} (${why}); trying again`);
    this.#reconnect(this.#reconnectMs * (0.5 + Math.random() / 2));
    this.#reconnectMs = Math.min(this.#reconnectMs * 2, RECONNECT_MS.max);
    if (this.#session !== undefined) this.#loseSession();
  }

  #cancelResumeTimeout(): void {
    clearTimeout(this.#timers.giveUp);
    this.#timers.giveUp = undefined;
  }

  #reconnect(afterMs: number): void {
    this.#disconnect();
    clearTimeout(this.#timers.reconnect);
    this.#timers.reconnect = setTimeout(() => this.#connect(), afterMs);
  }

  #disconnect(): void {
    this.#disconnects += 1;
    this.#socket?.terminate();
    this.#socket = undefined;
    this.#isWelcomed = false;
  }

  #loseSession(): void {
    this.#cancelResumeTimeout();
    this.#session = undefined;
    this.#receivedCount = 0;
    // End the instances before replacing the outbox, so that their last frames are not sent in the next session.
    this.#options.onLost();
    this.#outbox.wakeWriters();
    this.#outbox = new FrameBuffer();
    if (this.#draining) this.end();
  }

  #log(problem: string): void {
    if (problem !== this.#lastLogged) console.error(`muster-agents: ${problem}`);
    this.#lastLogged = problem;
  }
}
