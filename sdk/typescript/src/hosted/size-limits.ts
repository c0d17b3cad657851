// The size limits that the Muster server announces when a host (a process that runs agent instances) connects.

import type { Frame } from "./frames.js";

const MIB = 1024 * 1024;

export interface SizeLimits {
  frameBytesMax: number;
  /** The size limit for a WebSocket message. It also applies to an agent's state and to the result of a method call. */
  messageBytesMax: number;
  databaseBytesMax: number;
}

/**
 * Reads the limits from Muster's `welcome` frame. An older server omits some of them, and enforces the defaults given
 * here.
 */
export function sizesOf(welcome: Partial<Frame<"welcome">>): SizeLimits {
  return {
    frameBytesMax: welcome.frame_bytes_max ?? 4 * MIB,
    messageBytesMax: welcome.message_bytes_max ?? MIB,
    databaseBytesMax: welcome.database_bytes_max ?? 10 * MIB,
  };
}
