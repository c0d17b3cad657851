// The import `#signing` resolves to this file in browsers and edge runtimes, which lack `node:crypto`.

import { InvalidRequest } from "../errors.js";

export class Signer {
  signMessage(): Promise<string> {
    const message = "This message needs a signature, which the library can create only in Node, Bun or Deno.";
    return Promise.reject(new InvalidRequest(message, "invalid_signing_key"));
  }
}
