// Minimal versions of `cloudflare:email`, `cloudflare:workflows` and `cloudflare:sockets`. Libraries import these
// modules even if a program does not use them.

/** An email to send. Muster cannot send email itself, so the user must supply a `send_email` binding. */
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
