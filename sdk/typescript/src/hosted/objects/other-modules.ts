// Minimal versions of `cloudflare:email`, `cloudflare:workflows` and `cloudflare:sockets`. Libraries import these
// modules even if a program does not use them.

/** Only useful with a `send_email` binding that the user supplies. */
export class EmailMessage {
  constructor(
    readonly from: string,
    readonly to: string,
    readonly raw: string | ReadableStream,
  ) {}
}

export class NonRetryableError extends Error {
  override name = "NonRetryableError";
}

export function connect(): never {
  throw new Error("Muster does not support cloudflare:sockets. Use node:net or node:tls.");
}
