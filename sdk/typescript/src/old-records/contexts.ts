// Reads the changes that 0.2.0 recorded for an agent's tools.
//
// Beside a context's data, such a change may have the new value of an instance's property, of a buffer, or of an object
// in one of the handler's variables. A replay went on without a lost change that `isOptional`.

const VARIABLE = "variable ";
const BUFFER_PREFIX = "base64:";

export const BUFFER_KEY = "<opaque state>";

export const isOptionalLoss = (change: object): boolean => "isOptional" in change && change.isOptional === true;

/** Returns the variable that a root names. It may belong to the tool's function, or to a helper of that function. */
export function variableNamed(
  root: unknown,
  code: unknown,
  variablesOf: (code: unknown) => Map<unknown, unknown> | undefined,
): unknown {
  if (typeof root !== "string" || !root.startsWith(VARIABLE)) return undefined;
  const name = root.slice(VARIABLE.length).replace(/'+$/, "");

  const functions = new Set([code]);
  for (const current of functions) {
    const variables = variablesOf(current) ?? new Map<unknown, unknown>();
    if (variables.has(name)) return variables.get(name);
    for (const value of variables.values()) {
      if (typeof value === "function") functions.add(value);
    }
  }
  return undefined;
}

export function writeBuffer(buffer: unknown, text: unknown): void {
  const bytes = ArrayBuffer.isView(buffer)
    ? new Uint8Array(buffer.buffer, buffer.byteOffset, buffer.byteLength)
    : new Uint8Array(buffer as ArrayBuffer);
  bytes.set(Buffer.from(String(text).slice(BUFFER_PREFIX.length), "base64"));
}
