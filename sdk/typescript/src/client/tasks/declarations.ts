// Creates or replaces a schedule or a rule, and logs the warnings about it.
//
// A schedule creates tasks at set times. A rule is a limit on tasks, such as how many may run at once.

import type { Api } from "../http/api.js";
import { InvalidRequest, NotFound } from "../errors.js";
import { NAMED_VALUES } from "./unset-values.js";
import { type Fields, isFields } from "../values.js";

const entriesOf = (value: unknown): [string, unknown][] => (isFields(value) ? Object.entries(value) : []);

const valueAt = (root: unknown, path: string[]): unknown =>
  path.reduce((value, name) => (isFields(value) ? value[name] : undefined), root);

/**
 * Returns the paths of the tags, amounts and limits that would be lost when the request is converted to JSON. A value
 * is lost if it is undefined or NaN, or if it is inside a `Map`.
 */
function lostPaths(options: unknown, path: string[] = []): string[][] {
  return entriesOf(options).flatMap(([option, value]) => {
    const optionPath = [...path, option];
    if (option === "task") return lostPaths(value, optionPath);
    if (option === "exceptions") {
      return entriesOf(value).flatMap(([name, limits]) => lostPaths(limits, [...optionPath, name]));
    }
    if (!NAMED_VALUES.includes(option)) return Number.isNaN(value) ? [optionPath] : [];
    if (value instanceof Map) return [...value.keys()].map((name) => [...optionPath, String(name)]);
    return entriesOf(value).flatMap(([name, entry]) => (entry === undefined ? [[...optionPath, name]] : []));
  });
}

/**
 * Creates or replaces a schedule or a rule. Throws if the request has a value that JSON would lose, such as an
 * undefined tag.
 *
 * There is one exception, because earlier releases dropped such values silently. A program that declares its schedules
 * at every start must not break after an upgrade. So if the schedule or rule is already stored without that value, the
 * function only warns.
 */
export async function declare<View>(
  api: Api,
  path: string,
  request: Fields,
  readStored = (): Promise<unknown> => api.request("GET", path),
): Promise<View> {
  const lost = lostPaths(request);
  const warnings: string[] = [];
  if (lost.length > 0) {
    const fields = lost.map((names) => names.join(".")).join(" and ");
    const problem = `${fields} must not be undefined or NaN. If you passed a Map, use a plain object instead`;
    const stored = await readStored().catch((error: unknown) => {
      if (!(error instanceof NotFound)) throw error;
    });
    if (!stored || lost.some((names) => (valueAt(stored, names) ?? null) !== null)) {
      throw new InvalidRequest(problem, "invalid_payload");
    }
    warnings.push(`${problem}. This call ignored the invalid field. Correct or remove the field.`);
  }

  const declared = await api.request<View & { name: string; warnings?: string[] }>("PUT", path, request);
  for (const warning of [...warnings, ...(declared.warnings ?? [])]) console.warn(`${declared.name}: ${warning}`);
  return declared;
}
