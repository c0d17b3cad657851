// The copy of a recorded error may have *gaps*, such as a credential or a method that was not stored. A handler that
// reads a gap could take another branch than it did for the original, so that stops the replay. The library's own
// reads decide no branch of the handler.

let onOwnRead: (() => void) | undefined;

/** Runs the library's own code. A gap that the code reads is reported only to `onGap`. */
export function asOwnRead<T>(read: () => T, onGap = (): void => {}): T {
  const outer = onOwnRead;
  onOwnRead = onGap;
  try {
    return read();
  } finally {
    onOwnRead = outer;
  }
}

/** Returns the function that a copy calls whenever one of its gaps is read. */
export const gapListener = (onHandlerRead: () => void) => (): void => (onOwnRead ?? onHandlerRead)();
