// The ids of Durable Objects.
//
// On Cloudflare, an id is a hash. That would not work here, because Muster identifies an instance by its name and must
// recover the name from the id. So an id has four parts: a checksum, a type byte (named or unique), the name or random
// bytes, and padding up to 64 hex digits.
//
// Programs use an id's text as a key in their own data, so the text of an id can never change. The host instead warns
// when a project turns the id of a named object into text.

import { createHash, randomBytes } from "node:crypto";
import { warnOnce } from "../../client/warn-once.js";

const UNIQUE = "00";
const NAMED = "01";
const CHECKSUM_DIGITS = 8;
const DIGITS = 64;
const RANDOM_BYTES = 26;
const NAME_BYTES_MAX = 1_024;

const checksum = (className: string, digits: string) =>
  createHash("sha256").update(`${className}/${digits}`).digest("hex").slice(0, CHECKSUM_DIGITS);

function encode(className: string, kind: string, bytes: Buffer): string {
  const digits = `${kind}${bytes.toString("hex")}80`.padEnd(DIGITS - CHECKSUM_DIGITS, "0");
  return checksum(className, digits) + digits;
}

function nameIn(hex: string): string | undefined {
  if (!hex.startsWith(NAMED, CHECKSUM_DIGITS)) return undefined;
  return Buffer.from(hex.slice(CHECKSUM_DIGITS + NAMED.length, hex.lastIndexOf("80")), "hex").toString();
}

/** The ids that Cloudflare's Agents SDK turns into text for its own use. */
const idsOfSdkAgents = new WeakSet<DurableObjectId>();

/** Returns an id's text without the warning that `toString` logs. */
export let hexOf: (id: DurableObjectId) => string;

export class DurableObjectId {
  static {
    hexOf = (id) => id.#hex;
  }

  readonly #hex: string;

  constructor(
    hex: string,
    readonly name?: string,
  ) {
    this.#hex = hex;
  }

  /** This tag stops the serializer from storing an id as a plain object. */
  get [Symbol.toStringTag](): string {
    return "DurableObjectId";
  }

  equals(other: DurableObjectId): boolean {
    return this.#hex === other.#hex;
  }

  toString(): string {
    if (this.name !== undefined && !idsOfSdkAgents.has(this)) {
      warnOnce(
        "the project turns the id of a named Durable Object into text. Unlike on Cloudflare, anyone who has that " +
          "text can read the name. If the name is private, keep the id private too, or use newUniqueId()",
      );
    }
    return this.#hex;
  }
}

/**
 * The Agents SDK reads the id of each of its agents for tracing, which is no reason for a warning. Its agents are
 * recognized by their `sessionAffinity` property.
 */
export function exemptSdkAgent(Class: object, id: DurableObjectId | string): void {
  const { prototype = {} } = Class as { prototype?: object };
  if (id instanceof DurableObjectId && "sessionAffinity" in prototype) idsOfSdkAgents.add(id);
}

export const namedId = (className: string, name: string): DurableObjectId =>
  new DurableObjectId(encode(className, NAMED, Buffer.from(name)), name);

export const uniqueId = (className: string): DurableObjectId =>
  new DurableObjectId(encode(className, UNIQUE, randomBytes(RANDOM_BYTES)));

export function parseId(className: string, text: string): DurableObjectId {
  const hex = String(text).toLowerCase();
  if (!/^([0-9a-f]{2}){32,}$/.test(hex)) throw new TypeError("Invalid Durable Object ID: must be 64 hex digits");
  if (!hex.startsWith(checksum(className, hex.slice(CHECKSUM_DIGITS)))) {
    throw new TypeError("Durable Object ID is not valid for this namespace.");
  }
  return new DurableObjectId(hex);
}

/**
 * Returns the name under which Muster knows the instance. This is normally the name that the id contains. Some ids
 * contain no name, or a name that Muster does not allow. For those, the result is `#` followed by the id.
 */
export function instanceName(id: DurableObjectId): string {
  const embeddedName = nameIn(hexOf(id));
  const name = embeddedName && !/^#|\p{Cc}/u.test(embeddedName) ? embeddedName : `#${hexOf(id)}`;
  if (Buffer.byteLength(name) > NAME_BYTES_MAX) {
    throw new RangeError(`The name of a Durable Object can have at most ${NAME_BYTES_MAX} bytes.`);
  }
  return name;
}

export function idOfInstance(className: string, name: string): DurableObjectId {
  return name.startsWith("#") ? new DurableObjectId(name.slice(1), nameIn(name.slice(1))) : namedId(className, name);
}
