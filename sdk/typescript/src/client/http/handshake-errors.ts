// Reads the HTTP response with which Muster rejected a WebSocket handshake.

import type { IncomingMessage } from "node:http";
import { json as readJson } from "node:stream/consumers";
import { MusterError } from "../errors.js";
import { VERSION_CODES } from "./version.js";

export interface Rejection {
  /** The status and the server's message. */
  description: string;
  /** Set if the server has rejected the library's version. */
  versionError: MusterError | undefined;
}

export async function readRejection(response: IncomingMessage): Promise<Rejection> {
  const body = (await readJson(response).catch(() => null)) as {
    message?: string;
    errors?: { message?: string; details?: { reason?: string } }[];
  } | null;
  const first = body?.errors?.[0];
  const message = first?.message ?? body?.message ?? String(response.statusMessage);
  const code = first?.details?.reason ?? "";

  return {
    description: `${response.statusCode} ${message}`,
    versionError: VERSION_CODES.includes(code) ? new MusterError(message, code) : undefined,
  };
}
