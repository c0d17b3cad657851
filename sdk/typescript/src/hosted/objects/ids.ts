// The ids of Durable Objects.
//
// On Cloudflare, an id is a hash. That would not work here, because Muster identifies an instance by its name and must
// recover the name from the id. So an id has four parts: a checksum, a type byte (named or unique), the name or random
// bytes, and padding up to 64 hex digits.

import { createHash, randomBytes } from "node:crypto";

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

export class DurableObjectId {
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
    return this.#hex;
  }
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
  const embeddedName = nameIn(id.toString());
  const name = embeddedName && !/^#|\p{Cc}/u.test(embeddedName) ? embeddedName : `#${id.toString()}`;
  if (Buffer.byteLength(name) > NAME_BYTES_MAX) {
    throw new RangeError(`The name of a Durable Object can have at most ${NAME_BYTES_MAX} bytes.`);
  }
  return name;
}

export function idOfInstance(className: string, name: string): DurableObjectId {
  return name.startsWith("#") ? new DurableObjectId(name.slice(1), nameIn(name.slice(1))) : namedId(className, name);
}
