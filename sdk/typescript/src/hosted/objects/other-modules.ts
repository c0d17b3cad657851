// `cloudflare:email`, `cloudflare:workflows` and `cloudflare:sockets`. Libraries import them whether or not a program uses them.

/** For a `send_email` binding of the user's own. */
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
