// Checks the output of a typed handler, and removes the fields that the schema does not declare.
//
// The library cannot send the parsed value instead, because each caller applies the schema's transforms itself.

import { isDeepStrictEqual } from "node:util";
import { checkOutput, type TaskType } from "../../client/typed/task-type.js";
import { type Fields, isFields } from "../../client/values.js";

/** Returns the output to send. */
export async function typedOutput(type: TaskType, json: unknown): Promise<unknown> {
  const parsed = await checkOutput(type, json);
  if (isDeepStrictEqual(parsed, json)) return json;

  // A transform may have renamed a field. The schema ignores a field only if it has the same result without it.
  async function hasSameResult(candidate: unknown): Promise<boolean> {
    try {
      return agrees(parsed, await checkOutput(type, candidate), await checkOutput(type, json));
    } catch {
      return false;
    }
  }

  // A transform may also have changed the shape, so that the parsed value does not show what was dropped.
  const read = await withoutUnreadFields(type, json).catch(() => json);
  let output = (await hasSameResult(read)) ? read : json;

  const droppedPaths = new Set<string>();
  const reduced = withoutDroppedFields(output, parsed, "", (path) => Boolean(droppedPaths.add(path)));
  if (droppedPaths.size === 0 || (await hasSameResult(reduced))) return reduced;

  for (const droppedPath of droppedPaths) {
    const candidate = withoutDroppedFields(output, parsed, "", (path) => path === droppedPath);
    if (await hasSameResult(candidate)) output = candidate;
  }
  return output;
}

/** Returns a copy of `json` without the fields that the schema does not read. An object that it never opens stays whole. */
async function withoutUnreadFields(type: TaskType, json: unknown): Promise<unknown> {
  const readNames = new Map<object, Set<string | symbol>>();
  function watched(value: unknown): unknown {
    if (typeof value !== "object" || value === null) return value;
    return new Proxy(value, {
      get(target, name) {
        // Awaiting a value reads its `then`, and does not open it.
        const isAwaited = name === "then" && !Object.hasOwn(target, name);
        if (isFields(target) && !isAwaited) readNames.getOrInsert(target, new Set()).add(name);
        return watched(Reflect.get(target, name));
      },
    });
  }
  await checkOutput(type, watched(json));

  function ifRead(this: object, name: string, value: unknown): unknown {
    return readNames.get(this)?.has(name) === false ? undefined : value;
  }
  return JSON.parse(JSON.stringify(json, ifRead));
}

/**
 * Whether `value` equals `before`, wherever `after` does too. `before` and `after` are parsed from the same JSON, so
 * they differ only in values such as a default from the clock.
 */
function agrees(before: unknown, value: unknown, after: unknown): boolean {
  if (isDeepStrictEqual(before, after)) return isDeepStrictEqual(before, value);
  if (typeof before !== "object" || before === null) return true;

  const memberOf = (owner: unknown, name: string): unknown => (owner as Fields | null | undefined)?.[name];
  return Object.entries(before).every(([name, item]) => agrees(item, memberOf(value, name), memberOf(after, name)));
}

/** Returns a copy of `json` without the fields that `parsed` lacks, and whose paths `mayDrop` accepts. */
function withoutDroppedFields(
  json: unknown,
  parsed: unknown,
  path: string,
  mayDrop: (path: string) => boolean,
): unknown {
  if (json === parsed) return json;
  if (Array.isArray(json) && Array.isArray(parsed) && json.length === parsed.length) {
    return json.map((item, index) => withoutDroppedFields(item, parsed[index], `${path}[]`, mayDrop));
  }
  if (!isFields(json) || !isFields(parsed)) return json;

  const kept: [string, unknown][] = [];
  for (const [name, value] of Object.entries(json)) {
    const fieldPath = `${path}.${name}`;
    if (Object.hasOwn(parsed, name)) kept.push([name, withoutDroppedFields(value, parsed[name], fieldPath, mayDrop)]);
    else if (!mayDrop(fieldPath)) kept.push([name, value]);
  }
  return Object.fromEntries(kept);
}
