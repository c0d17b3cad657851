// Parses the input of a typed handler, and rejects an input of which the handler would miss a part.

import { dataParts } from "../../client/typed/inputs.js";
import { jsonSchemaOf } from "../../client/typed/schema.js";
import { decodeInput, type TaskType, TypeMismatch, typeMismatch } from "../../client/typed/task-type.js";
import type { Fields } from "../../client/values.js";
import { ReplayDiverged } from "../errors.js";
import { checkedJson } from "../replay/encoding.js";
import { filledDefaults, withDefaults } from "../replay/input-defaults.js";
import type { Attempt } from "./attempt.js";
import { misspeltFields } from "./misspelt-fields.js";

/** The `type` of a Zod or Valibot schema which says that an undo does not need its step's result. */
const NO_INPUT_TYPES: unknown[] = ["void", "undefined", "null"];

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
  const { records, hasEarlierRecords } = attempt.replay;
  if (hasEarlierRecords) return withDefaults(await decodeAgain(type, json), records.inputDefaults);

  let sentValue: unknown;
  const input = await decodeInput(type, json, (value) => (sentValue = value));
  if (dataParts(json).length > 1) throw typeMismatch("input", "", "the message must have only one `data` part");
  const [misspelt] = misspeltFields(schema, sentValue, input);
  if (misspelt) throw typeMismatch("input", misspelt[0], `the field is unknown. Did you mean "${misspelt[1]}"?`);

  records.inputDefaults = filledDefaults(schema, sentValue, input);
  return input;
}

async function decodeAgain(type: TaskType, json: unknown): Promise<unknown> {
  try {
    return await decodeInput(type, json);
  } catch (error) {
    if (!(error instanceof TypeMismatch)) throw error;
    throw new ReplayDiverged(`the input was valid in an earlier attempt, but now ${error.message}`);
  }
}

/** The input of a typed undo is the result of its step. A schema describes JSON, so it gets the result's JSON form. */
export function undoInput(type: TaskType, result: unknown): unknown {
  if (!type.input) return result;
  if (NO_INPUT_TYPES.includes(Reflect.get(type.input, "type"))) return undefined;
  return decodeInput(type, checkedJson("the result of the step to undo", result));
}
