// Parses the input of a typed handler, and rejects an input of which the handler would miss a part.

import { dataParts } from "../../client/typed/inputs.js";
import { jsonSchemaOf } from "../../client/typed/schema.js";
import { decodeInput, type TaskType, typeMismatch } from "../../client/typed/task-type.js";
import { type Fields, isFields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import { misspeltFields } from "./misspelt-fields.js";
import { INPUT_VARIES } from "./warnings.js";

const YEAR_MS = 365 * 86_400_000;

/** Returns the JSON Schema of the input. It is empty if the schema library cannot supply one. */
export function inputSchemaOf({ input, inputSchema }: TaskType): Fields {
  try {
    return (inputSchema ?? (input && jsonSchemaOf(input)) ?? {}) as Fields;
  } catch {
    // Registering the handler reports this error.
    return {};
  }
}

export async function typedInput(attempt: Attempt, type: TaskType, schema: Fields, json: unknown): Promise<unknown> {
  let sentValue: unknown;
  const input = await decodeInput(type, json, (value) => (sentValue = value));

  // A task that has records has already run with this input, so it must be able to go on.
  if (attempt.replay.records.size === 0) {
    if (dataParts(json).length > 1) throw typeMismatch("input", "", "the message must have only one `data` part");
    const [misspelt] = misspeltFields(schema, sentValue, input);
    if (misspelt) throw typeMismatch("input", misspelt[0], `the field is unknown. Did you mean "${misspelt[1]}"?`);
    return input;
  }

  // `Date.now()` changes only once a millisecond. A timer would make the handler's start look unpredictable.
  const sent = isFields(sentValue) ? sentValue : {};
  const fields = isFields(input) ? Object.entries(input) : [];
  const hasTimeAsDefault = fields.some(([name, value]) => !Object.hasOwn(sent, name) && isAboutNow(value));
  if (hasTimeAsDefault) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
  if (await decodesDifferently(type, json, input)) attempt.warn(INPUT_VARIES);
  return input;
}

function isAboutNow(value: unknown): boolean {
  const mayBeTime = value instanceof Date || typeof value === "number" || typeof value === "string";
  return mayBeTime && Math.abs(new Date(value).getTime() - Date.now()) < YEAR_MS;
}

/** The values are compared as JSON, because a schema may add functions, which are never equal. */
async function decodesDifferently(type: TaskType, json: unknown, input: unknown): Promise<boolean> {
  try {
    return JSON.stringify(input) !== JSON.stringify(await decodeInput(type, json));
  } catch {
    // The input was valid, so an error of this extra check must not fail the task.
    return false;
  }
}
