// Implements `WebSocket` and `WebSocketPair` as they behave in Cloudflare Workers.
//
// Each socket wraps a `Port`, which is one end of an in-memory pair. A message that is sent on one end arrives at the
// other end, `port.peer`.

import { deserializeData, serializeData } from "../clone.js";
import { REASON_BYTES_MAX } from "../connection.js";
import { checkSize, toBuffer } from "../encoding.js";
import { RESTART, RESTART_REASON } from "../tunnels.js";
import { behaviour } from "./behaviour.js";
import { dial } from "./network-socket.js";
import { Port } from "./port.js";
import { currentScope, deliver, type ObjectContext } from "./scope.js";

/**
 * The size limit for a socket's attachment. It is twice Cloudflare's limit, because this library encodes attachments as
 * text, which is larger than Cloudflare's binary format.
 */
const ATTACHMENT_BYTES_MAX = 32 * 1024;
export const NO_STATUS = 1005;
export const ABNORMAL = 1006;

const ports = new WeakMap<WebSocket, Port>();

export function portOf(socket: WebSocket): Port {
  const port = ports.get(socket);
  if (!port) {
    throw new TypeError("This is not a WebSocket. Pass one of the two sockets that `new WebSocketPair()` creates.");
  }
  return port;
}

export class CloseEvent extends Event {
  constructor(type: string, { code = 0, reason = "", wasClean = false } = {}) {
    super(type);
    Object.assign(this, { code, reason, wasClean });
  }
}

export class ErrorEvent extends Event {
  constructor(type: string, { message = "", error }: { message?: string; error?: unknown } = {}) {
    super(type);
    Object.assign(this, { message, error });
  }
}

export class WebSocket extends EventTarget {
  url: string | null = null;
  protocol = "";
  extensions = "";
  binaryType = behaviour.binaryType;
  #isConnecting = false;
  #wasClosedByCode = false;

  constructor(to: string | URL | Port, protocols?: string | string[]) {
    super();
    ports.set(this, to instanceof Port ? to : new Port());
    if (to instanceof Port) return;

    const scope = currentScope();
    const socket = dial(portOf(this).peer, to, protocols);
    this.url = socket.url;
    this.#isConnecting = true;
    this.accept();
    socket.on("error", (error) => void this.#emit(scope, new ErrorEvent("error", { message: error.message, error })));

    socket.on("open", () => {
      this.#isConnecting = false;
      this.protocol = socket.protocol;
      void this.#emit(scope, new Event("open"));
    });
  }

  get readyState(): number {
    const port = portOf(this);
    const closedSides = Number(port.hasSentClose) + Number(port.hasReceiver && port.peer.hasSentClose);
    return closedSides === 0 && this.#isConnecting ? 0 : 1 + closedSides;
  }

  /**
   * Starts delivering events to the socket's listeners. The Durable Object then stays in memory until the socket
   * closes.
   */
  accept({ allowHalfOpen = false } = {}): void {
    const port = portOf(this);
    if (port.saved.tags) {
      throw new TypeError("Can't accept() WebSocket after enabling hibernation with ctx.acceptWebSocket().");
    }
    if (port.hasReceiver) return;

    const scope = currentScope();
    const signal = (scope.actor ?? scope.run)?.signal;
    const release = scope.run?.keepAlive();
    const abort = () => {
      release?.();
      port.close(RESTART, RESTART_REASON);
    };
    signal?.addEventListener("abort", abort);

    port.listen({
      send: (data) =>
        this.#emit(
          scope,
          new MessageEvent("message", {
            data: typeof data !== "string" && this.binaryType === "blob" ? new Blob([data]) : data,
          }),
        ),
      close: (code, reason) => {
        release?.();
        signal?.removeEventListener("abort", abort);
        return this.#emit(
          scope,
          new CloseEvent("close", { code, reason, wasClean: code !== ABNORMAL }),
          () => allowHalfOpen || port.close(code, reason),
        );
      },
    });
  }

  send(message: unknown): void {
    const port = portOf(this);
    currentScope().actor?.signal.throwIfAborted();
    if (this.#wasClosedByCode) throw new TypeError("Can't call WebSocket send() after close().");
    if (!port.hasReceiver) throw new TypeError("Call accept() or ctx.acceptWebSocket() before send().");
    port.send(
      message instanceof ArrayBuffer || ArrayBuffer.isView(message)
        ? new Uint8Array(toBuffer(message)).buffer
        : String(message),
    );
  }

  close(code?: number, reason = ""): void {
    const port = portOf(this);
    if (port.hasSentClose) return;
    const isReserved =
      code !== undefined &&
      (!Number.isInteger(code) || code < 1000 || code > 4999 || [1004, NO_STATUS, ABNORMAL, 1015].includes(code));

    // When the peer closes, handlers often close their own end with the code that they received. That code may be a
    // reserved one, so allow reserved codes once the peer has closed.
    if (isReserved && !port.peer.hasSentClose) {
      throw new DOMException(`Invalid WebSocket close code: ${code}.`, "InvalidAccessError");
    }
    if (Buffer.byteLength(String(reason)) > REASON_BYTES_MAX) {
      throw new DOMException(`A close reason can have at most ${REASON_BYTES_MAX} bytes.`, "SyntaxError");
    }

    this.#wasClosedByCode = true;
    port.close(code ?? NO_STATUS, String(reason));
  }

  serializeAttachment(value: unknown): void {
    portOf(this).save({ attachment: checkSize("The attachment", serializeData(value), ATTACHMENT_BYTES_MAX) });
  }

  deserializeAttachment(): unknown {
    const { attachment } = portOf(this).saved;
    return attachment === undefined ? null : deserializeData(attachment);
  }

  #emit(scope: ObjectContext, event: Event, before?: () => unknown): Promise<void> {
    const dispatch = () => {
      before?.();
      this.dispatchEvent(event);
      (Reflect.get(this, `on${event.type}`) as ((event: Event) => void) | undefined)?.call(this, event);
    };
    return deliver(scope, dispatch).catch(
      (error: unknown) => void (scope.actor?.signal.aborted || console.error(error)),
    );
  }
}

for (const [state, name] of ["CONNECTING", "OPEN", "CLOSING", "CLOSED"].entries()) {
  for (const owner of [WebSocket, WebSocket.prototype]) {
    Object.assign(owner, { [name]: state, [`READY_STATE_${name}`]: state });
  }
}

export class WebSocketPair {
  readonly 0 = new WebSocket(new Port());
  readonly 1 = new WebSocket(portOf(this[0]).peer);

  [Symbol.iterator](): Iterator<WebSocket> {
    return [this[0], this[1]].values();
  }
}

export class WebSocketRequestResponsePair {
  constructor(
    readonly request: string,
    readonly response: string,
  ) {}
}
