// Recognizes credentials among the values that a call has changed, so that they are not sent to the server.
//
// A client may refresh its token while a tool uses it. The application has never asked to store that token.

import { childrenIn, isData, isObject, membersOf } from "./members.js";

const CREDENTIAL_NAME =
  /(token|secrets?|passw(or)?d|passphrase|credentials?|creds|auth|authorization|bearer|jwt|cookies?|(api|access|private|signing)[-_]?key)(?![a-z])/;
const WORD_BOUNDARY = /(?<=[a-z])(?=[A-Z])/g;
/** Matches the beginning of an `Authorization` header or of a JSON Web Token. */
const CREDENTIAL_TEXT = /^(Bearer |eyJ[\w-]{10})/;
const LONG_WORD = /[\w+/=.-]{20,}/g;

const isCredentialName = (name: unknown): boolean =>
  typeof name === "string" && CREDENTIAL_NAME.test(name.replace(WORD_BOUNDARY, "_").toLowerCase());

const looksGenerated = (text: string): boolean => (text.match(LONG_WORD) ?? []).some((word) => /\d/.test(word));

/** `path` leads to the value. In a private property, any text that looks generated counts as a credential. */
export function hasCredential(path: unknown[], value: unknown, isPrivate: boolean): boolean {
  const ancestors = new Set<unknown>();

  function search(item: unknown, hasCredentialName: boolean): boolean {
    if (typeof item === "string") {
      return (item !== "" && hasCredentialName) || CREDENTIAL_TEXT.test(item) || (isPrivate && looksGenerated(item));
    }
    if (ArrayBuffer.isView(item) || item instanceof ArrayBuffer) return hasCredentialName || isPrivate;
    // An instance of a class is never stored.
    if (!isObject(item) || !isData(item) || ancestors.has(item)) return false;

    ancestors.add(item);
    const children = [...childrenIn(membersOf(item))];
    const isFound = children.some(([key, child]) => search(child, hasCredentialName || isCredentialName(key)));
    ancestors.delete(item);
    return isFound;
  }
  return search(value, path.some(isCredentialName));
}
