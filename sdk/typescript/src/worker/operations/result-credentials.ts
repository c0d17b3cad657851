// Recognizes a credential in a step's result.
//
// A result is ordinary data, so only unmistakable credentials count. Every step pays for the search, so it covers only
// the beginning of a large result.

import { isFields } from "../../client/values.js";

const VALUES_MAX = 200;
const CHARS_MAX = 200;
const CREDENTIAL_NAME = /((access|refresh)[-_]?token|(api|secret|private)[-_]?key|password)$/i;
/** Matches the beginning of an `Authorization` header or of a JSON Web Token. */
const CREDENTIAL_TEXT = /^(Bearer \S|eyJ[\w-]{10,}\.eyJ)/;
const LONG_WORD = /[\w+/=.-]{20,}/g;

/** `result` must be JSON. */
export function containsCredential(result: unknown): boolean {
  const pending: [string, unknown][] = [["", result]];
  for (const [name, value] of pending) {
    const room = VALUES_MAX - pending.length;
    if (typeof value === "string") {
      if (isCredential(name.slice(-CHARS_MAX), value.slice(0, CHARS_MAX))) return true;
    } else if (Array.isArray(value)) {
      for (const item of value.slice(0, room)) pending.push(["", item]);
    } else if (isFields(value)) {
      for (const key of Object.keys(value).slice(0, room)) pending.push([key, value[key]]);
    }
  }
  return false;
}

function isCredential(name: string, text: string): boolean {
  if (!CREDENTIAL_NAME.test(name) && !CREDENTIAL_TEXT.test(text)) return false;
  // A placeholder or a message has no long word with a digit.
  return (text.match(LONG_WORD) ?? []).some((word) => /\d/.test(word));
}
