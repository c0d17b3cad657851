// Recognizes credentials among the values that a call has changed, so that they are not sent to the server.
//
// A client may refresh its token while a tool uses it. The application has never asked to store that token.

import { childrenIn, isData, isObject, membersOf } from "./members.js";
import { isBuffer } from "./opaque.js";

const CREDENTIAL_NAME =
  /(token|secrets?|passw(or)?d|passphrase|credentials?|creds|auth|authorization|bearer|jwt|cookies?|(api|access|private|signing)[-_]?key)(?![a-z])/;
const WORD_BOUNDARY = /(?<=[a-z])(?=[A-Z])/g;
/** Matches the beginning of an `Authorization` header or of a JSON Web Token. */
const CREDENTIAL_TEXT = /^(Bearer |eyJ[\w-]{10})/;
const LONG_WORD = /[\w+/=.-]{20,}/g;
/** These tokens are positions in a list, or identify a request. */
const HARMLESS_TOKEN_NAME = /(page|paging|pagination|next|continuation|cursor|sync|idempotency)[-_]?token/;
const PASSWORD_NAME = /(passw(or)?d|passphrase)$/;

/** Returns the key in snake case if it names a credential, and otherwise an empty string. */
function credentialName(key: unknown): string {
  const name = typeof key === "string" ? key.replace(WORD_BOUNDARY, "_").toLowerCase() : "";
  return CREDENTIAL_NAME.test(name) ? name : "";
}

const looksGenerated = (text: string): boolean => (text.match(LONG_WORD) ?? []).some((word) => /\d/.test(word));

/** `path` leads to the value. In a private property, any text that looks generated counts as a credential. */
export function hasCredential(path: unknown[], value: unknown, isPrivate: boolean): boolean {
  return hasMatch(path, value, (item, name) => {
    if (typeof item !== "string") return isBuffer(item) && (name !== "" || isPrivate);
    return (item !== "" && name !== "") || CREDENTIAL_TEXT.test(item) || (isPrivate && looksGenerated(item));
  });
}

/** A name is not enough here, because ordinary data has fields such as `authStatus` and `nextPageToken`. */
export function hasCertainCredential(path: unknown[], value: unknown): boolean {
  return hasMatch(path, value, (item, name) => {
    if (typeof item !== "string" || item === "" || HARMLESS_TOKEN_NAME.test(name)) return false;
    return PASSWORD_NAME.test(name) || ((name !== "" || CREDENTIAL_TEXT.test(item)) && looksGenerated(item));
  });
}

/** `isMatch` gets each item with the innermost name of a credential that leads to it, or else with an empty name. */
function hasMatch(path: unknown[], value: unknown, isMatch: (item: unknown, name: string) => boolean): boolean {
  const ancestors = new Set<unknown>();

  function search(item: unknown, name: string): boolean {
    // An instance of a class is never stored, so its properties are not searched.
    if (!isObject(item) || !isData(item)) return isMatch(item, name);
    if (ancestors.has(item)) return false;

    ancestors.add(item);
    const children = [...childrenIn(membersOf(item))];
    const isFound = children.some(([key, child]) => search(child, credentialName(key) || name));
    ancestors.delete(item);
    return isFound;
  }
  return search(value, path.map(credentialName).filter(Boolean).at(-1) ?? "");
}
