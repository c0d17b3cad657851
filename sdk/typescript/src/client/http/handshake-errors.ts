// Describes the HTTP response with which Muster rejected a WebSocket handshake.

import type { IncomingMessage } from "node:http";
import { json as readJson } from "node:stream/consumers";

export async function describeRejection(response: IncomingMessage): Promise<string> {
  const body = (await readJson(response).catch(() => null)) as {
    message?: string;
    errors?: { message?: string }[];
  } | null;
  return `${response.statusCode} ${body?.errors?.[0]?.message ?? body?.message ?? response.statusMessage}`;
}
