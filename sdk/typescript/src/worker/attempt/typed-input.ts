// Parses the input of a typed handler, and warns if the result may not be what the client meant.

import { dataParts } from "../../client/typed/inputs.js";
import { jsonSchemaOf } from "../../client/typed/schema.js";
import { decodeInput, type TaskType } from "../../client/typed/task-type.js";
import { type Fields, isFields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import { declaredFields, isRequired, misspeltFields } from "./misspelt-fields.js";
import { DATA_PARTS_IGNORED, INPUT_VARIES, inputFieldIgnored } from "./warnings.js";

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
  if (dataParts(json).length > 1) attempt.warn(DATA_PARTS_IGNORED);

  const declared = declaredFields(schema);
  const sent = isFields(sentValue) ? Object.keys(sentValue) : declared;
  const absent = declared.filter((name) => !sent.includes(name));
  // The client's options travel beside a text input.
  const unknown = sent.filter((name) => !declared.includes(name) && name !== "options");
  const absentOptional = absent.filter((name) => !isRequired(schema, name));
  if (unknown.length > 0 && absentOptional.length > 0) attempt.warn(inputFieldIgnored(unknown, absentOptional));

  const misspelt = misspeltFields(schema, sentValue, input);
  if (misspelt.size > 0) attempt.warn(inputFieldIgnored([...misspelt.keys()], [...misspelt.values()]));

  if (attempt.replay.records.size > 0) {
    // `Date.now()` changes only once a millisecond. A timer would make the handler's start look unpredictable.
    const hasTimeAsDefault = absent.some((name) => isAboutNow((input as Fields | undefined)?.[name]));
    if (hasTimeAsDefault) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
    if (await decodesDifferently(type, json, input)) attempt.warn(INPUT_VARIES);
  }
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
