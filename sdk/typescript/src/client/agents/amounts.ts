// Converts amounts of money, which are integer millionths inside the library and decimal strings outside it.

import { InvalidRequest } from "../errors.js";

const MICROS_PER_UNIT = 1_000_000n;
const MICROS_MAX = 2n ** 63n - 1n;
const DECIMAL = /^(\d+)(?:\.(\d{1,6})0*)?$/;
/** How far a float may be from the amount that it stands for. The server uses the same numbers. */
const FLOAT_ERROR_MAX = 1e-9;
/** Large floats are less precise, so their error may also be this fraction of their value. */
const FLOAT_RELATIVE_ERROR_MAX = 1e-14;
/** Zero allows a smaller error, so that a very low price is rejected instead of becoming free. */
const FLOAT_ERROR_AT_ZERO_MAX = 1e-12;
/** Above this value, a float cannot tell neighbouring amounts apart. */
const FLOAT_MAX = 1e9;

/** Returns the amount that is within rounding error of a float, if there is one. */
function nearestMicros(value: number): bigint | undefined {
  const micros = Math.round(value * Number(MICROS_PER_UNIT));
  const error = Math.abs(value - micros / Number(MICROS_PER_UNIT));
  const errorMax = micros === 0 ? FLOAT_ERROR_AT_ZERO_MAX : Math.max(FLOAT_ERROR_MAX, value * FLOAT_RELATIVE_ERROR_MAX);
  return micros >= 0 && value <= FLOAT_MAX && error < errorMax ? BigInt(micros) : undefined;
}

/**
 * Parses an amount into millionths. A number that is within rounding error of an amount, such as `0.1 + 0.2`, is that
 * amount. Any other value that would have to be rounded is an error.
 */
export function toMicros(amount: unknown, name = "an amount"): bigint {
  const nearest = typeof amount === "number" ? nearestMicros(amount) : undefined;
  if (nearest !== undefined) return nearest;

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
