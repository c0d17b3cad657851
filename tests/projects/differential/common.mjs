// What the cases share.

export const nap = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

export async function until(holds) {
  for (const end = Date.now() + 30_000; !(await holds()); await nap(20))
    if (Date.now() > end) throw new Error("waited in vain");
}

/** Any value as JSON that keeps its type. */
export function shown(value) {
  if (typeof value === "string" || typeof value === "boolean" || value === null) return value;
  if (typeof value !== "object") return `${typeof value} ${Object.is(value, -0) ? "-0" : value}`;
  if (Array.isArray(value)) return Object.values(value).map(shown);
  const type = value.constructor?.name;
  if (value instanceof Error) return `${type} ${value.name}: ${value.message}`;
  if (value instanceof Date || value instanceof RegExp) return `${type} ${value.valueOf()}`;
  if (value instanceof ArrayBuffer) return `${type} ${new Uint8Array(value)}`;
  return { [type]: shown(value[Symbol.iterator] ? [...value] : Object.entries(value)) };
}

async function inTurn(steps, describe) {
  const results = [];
  for (const step of steps) results.push(await Promise.resolve().then(step).catch(describe));
  return results;
}

/** What each step gives, or the name of its error. */
export const each = (...steps) => inTurn(steps, (error) => `throws ${error.name}`);

/** The same with the errors' messages, where programs read them. */
export const eachWithMessage = (...steps) => inTurn(steps, (error) => `throws ${error.message}`);

export class Point {
  x = 1;
}

export const values = () => [
  null,
  true,
  -0,
  NaN,
  Infinity,
  2 ** 60,
  10n ** 30n,
  "",
  "a\0b",
  "\ufeffa",
  "\ud83d",
  '😀\\"<',
  new Date(5),
  /a/gi,
  new Map([[1, new Set([2])]]),
  new Uint8Array([1, 2, 3]).subarray(1),
  new Float32Array([1.5]),
  new Uint8Array([7]).buffer,
  [undefined, 1],
  { a: undefined },
  JSON.parse('{"__proto__":1}'),
  { [Symbol.for("s")]: 1, b: 2 },
  new RangeError("far"),
  new Point(),
  /(b)/.exec("ab"),
];
