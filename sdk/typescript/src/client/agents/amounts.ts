// Converts amounts of money, which are integer millionths inside the library and decimal strings outside it.

import { InvalidRequest } from "../errors.js";

const MICROS_PER_UNIT = 1_000_000n;
const MICROS_MAX = 2n ** 63n - 1n;
const DECIMAL = /^(\d+)(?:\.(\d{1,6})0*)?$/;

/** Parses an amount into millionths. It never rounds, so a number such as `0.1 + 0.2` is an error. */
export function toMicros(amount: unknown, name = "an amount"): bigint {
  const isScalar = typeof amount === "string" || typeof amount === "number";
  const [, integerPart, fraction = ""] = (isScalar && DECIMAL.exec(String(amount))) || [];
  const micros = integerPart && BigInt(integerPart) * MICROS_PER_UNIT + BigInt(fraction.padEnd(6, "0"));
  if (typeof micros === "bigint" && micros <= MICROS_MAX) return micros;

  const rule = 'must be a decimal number that is 0 or more and has at most six decimal places, such as "2.50"';
  throw new InvalidRequest(`${name} ${rule}, but it is ${isScalar ? amount : typeof amount}`, "invalid_amount");
}

/** Formats an amount as the server does, without trailing zeros. */
export function toDecimal(micros: bigint): string {
  if (micros < 0n) return `-${toDecimal(-micros)}`;
  const fraction = String(micros % MICROS_PER_UNIT).padStart(6, "0");
  return `${micros / MICROS_PER_UNIT}.${fraction}`.replace(/\.?0*$/, "");
}
