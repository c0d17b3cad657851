// Checks the output of a typed handler, and warns if the client receives fields that the schema would remove.
//
// The library cannot send the parsed value instead, because each caller applies the schema's transforms itself.

import { isDeepStrictEqual } from "node:util";
import { checkOutput, decodeOutput, type TaskType } from "../../client/typed/task-type.js";
import { isFields } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import { outputFieldUndeclared } from "./warnings.js";

export async function checkTypedOutput(attempt: Attempt, type: TaskType, json: unknown): Promise<void> {
  const parsed = await checkOutput(type, json);

  const droppedPaths = new Set<string>();
  const reduced = withoutDroppedFields(json, parsed, "", droppedPaths);
  if (droppedPaths.size === 0) return;

  // A transform may have renamed a field. The schema ignores the fields only if it has the same result without them.
  const isIgnored = await decodeOutput(type, reduced).then(
    (value) => isDeepStrictEqual(value, parsed),
    () => false,
  );
  if (isIgnored) attempt.warn(outputFieldUndeclared([...droppedPaths]));
}

/** Returns a copy of `json` without the fields that `parsed` lacks, and adds their paths to `droppedPaths`. */
function withoutDroppedFields(json: unknown, parsed: unknown, path: string, droppedPaths: Set<string>): unknown {
  if (json === parsed) return json;
  if (Array.isArray(json) && Array.isArray(parsed) && json.length === parsed.length) {
    return json.map((item, index) => withoutDroppedFields(item, parsed[index], `${path}[]`, droppedPaths));
  }
  if (!isFields(json) || !isFields(parsed)) return json;

  const kept: [string, unknown][] = [];
  for (const [name, value] of Object.entries(json)) {
    const fieldPath = path ? `${path}.${name}` : name;
    if (name in parsed) kept.push([name, withoutDroppedFields(value, parsed[name], fieldPath, droppedPaths)]);
    else droppedPaths.add(fieldPath);
  }
  return Object.fromEntries(kept);
}
