// Parses the input of a typed handler, and warns if the result may not be what the client meant.

import { isDeepStrictEqual } from "node:util";
import { jsonSchemaOf } from "../../client/typed/schema.js";
import { decodeInput, type TaskType } from "../../client/typed/task-type.js";
import { type Fields, isFields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import { INPUT_VARIES, inputFieldIgnored } from "./warnings.js";

/** Returns the names of the input's fields. The list is empty if they are unknown, or if any name is allowed. */
export function declaredFields({ input, inputSchema }: TaskType): string[] {
  try {
    const { properties, additionalProperties } = (inputSchema ?? (input && jsonSchemaOf(input)) ?? {}) as Fields;
    return isFields(properties) && !additionalProperties ? Object.keys(properties) : [];
  } catch {
    // Registering the handler reports this error.
    return [];
  }
}

export async function typedInput(
  attempt: Attempt,
  type: TaskType,
  declared: string[],
  json: unknown,
): Promise<unknown> {
  let sentValue: unknown;
  const input = await decodeInput(type, json, (value) => (sentValue = value));

  const sent = isFields(sentValue) ? Object.keys(sentValue) : declared;
  const absent = declared.filter((name) => !sent.includes(name));
  // The client's options travel beside a text input.
  const unknown = sent.filter((name) => !declared.includes(name) && name !== "options");
  if (unknown.length > 0 && absent.length > 0) attempt.warn(inputFieldIgnored(unknown, absent));

  if (attempt.replay.records.size > 0) {
    // `Date.now()` changes only once a millisecond. A timer would make the handler's start look unpredictable.
    if (absent.length > 0) Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 1);
    if (!isDeepStrictEqual(input, await decodeInput(type, json))) attempt.warn(INPUT_VARIES);
  }
  return input;
}
