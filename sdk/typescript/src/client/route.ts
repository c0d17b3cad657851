// What only some runtimes have: their own way to Muster, as through a proxy, and a disk.

export interface Sending {
  method?: string;
  headers: Record<string, string>;
  body?: string | Blob | null;
  signal: AbortSignal;
}

export interface Route {
  /** The proxy's host and port; none if Muster's host is exempt. */
  proxy: string | undefined;
  fetch(url: string, sending: Sending): Promise<Response>;
}

/** What the WebSockets of browsers and of `ws` have in common. */
export interface Socket {
  addEventListener(event: "open" | "error" | "close", listener: () => void): void;
  addEventListener(event: "message", listener: (message: { data: unknown }) => void): void;
  send(text: string): void;
  close(): void;
}

/** The URL already has a query. */
export type SocketOpener = (url: string, key: string) => Socket;

export interface Disk {
  open(path: string): Promise<Blob>;
  /** Keeps the pieces in a temporary file while they are used. */
  spool<T>(pieces: AsyncIterable<Uint8Array | string>, use: (blob: Blob) => Promise<T>): Promise<T>;
  /** The path gets the whole content or none. */
  write(path: string, pieces: AsyncIterable<Uint8Array>): Promise<void>;
}
