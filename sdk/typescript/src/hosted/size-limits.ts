// The size limits that the Muster server announces when a host (a process that runs agent instances) connects.

import type { Frame } from "./frames.js";

const MIB = 1024 * 1024;

export interface SizeLimits {
  frameBytesMax: number;
  /** The size limit for a WebSocket message. It also applies to an agent's state and to the result of a method call. */
  messageBytesMax: number;
  databaseBytesMax: number;
}

/** The limits for what a host queues before it has connected. */
export const INITIAL_SIZES: SizeLimits = { frameBytesMax: 4 * MIB, messageBytesMax: MIB, databaseBytesMax: 10 * MIB };

export function sizesOf(welcome: Frame<"welcome">): SizeLimits {
  return {
    frameBytesMax: welcome.frame_bytes_max,
    messageBytesMax: welcome.message_bytes_max,
    databaseBytesMax: welcome.database_bytes_max,
  };
}
