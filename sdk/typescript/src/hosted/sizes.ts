// The limits that are settings of Muster.

import type { Frame } from "./frames.js";

const MIB = 1024 * 1024;

export interface Sizes {
  frameBytesMax: number;
  /** Also of a state or a result. */
  messageBytesMax: number;
  databaseBytesMax: number;
}

/** An older node names only some, and has these defaults. */
export function sizesOf(welcome: Partial<Frame<"welcome">>): Sizes {
  return {
    frameBytesMax: welcome.frame_bytes_max ?? 4 * MIB,
    messageBytesMax: welcome.message_bytes_max ?? MIB,
    databaseBytesMax: welcome.database_bytes_max ?? 10 * MIB,
  };
}
