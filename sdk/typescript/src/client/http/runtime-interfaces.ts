// Interfaces for the features that differ between runtimes: a custom HTTP transport (for example through a proxy),
// WebSockets and a file system.

export interface HttpRequest {
  method?: string;
  headers: Record<string, string>;
  body?: string | Blob | null;
  signal: AbortSignal;
}

export interface HttpRoute {
  /** The proxy's host and port, or `undefined` if Muster's host is exempt from the proxy. */
  proxy: string | undefined;
  fetch(url: string, sending: HttpRequest): Promise<Response>;
}

/** What the WebSockets of browsers and of `ws` have in common. */
export interface Socket {
  addEventListener(event: "open", listener: () => void): void;
  addEventListener(event: "error", listener: (failure: { message?: string; error?: unknown }) => void): void;
  addEventListener(event: "close", listener: (closing: { code: number; reason: string }) => void): void;
  addEventListener(event: "message", listener: (message: { data: unknown }) => void): void;
  send(text: string): void;
  close(): void;
}

/** Opens a WebSocket. The URL must already have a query string. */
export type SocketOpener = (url: string, key: string) => Socket;

export interface Disk {
  open(path: string): Promise<Blob>;
  /** Writes the pieces to a temporary file, which exists while `use` runs. */
  spool<T>(pieces: AsyncIterable<Uint8Array | string>, use: (blob: Blob) => Promise<T>): Promise<T>;
  /** Writes a file atomically. */
  write(path: string, pieces: AsyncIterable<Uint8Array>): Promise<void>;
}
