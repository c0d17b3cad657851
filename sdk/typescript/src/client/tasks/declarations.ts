// Creates or replaces a schedule or a rule, and logs the warnings about it.
//
// A schedule creates tasks at set times. A rule is a limit on tasks, such as how many may run at once.

import type { Api } from "../http/api.js";
import { InvalidRequest } from "../errors.js";
import { NAMED_VALUES } from "./unset-values.js";
import { type Fields, isFields } from "../values.js";

const entriesOf = (value: unknown): [string, unknown][] => (isFields(value) ? Object.entries(value) : []);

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
 */
export async function declare<View>(api: Api, path: string, request: Fields): Promise<View> {
  const lost = lostPaths(request);
  if (lost.length > 0) {
    const fields = lost.map((names) => names.join(".")).join(" and ");
    throw new InvalidRequest(
      `${fields} must not be undefined or NaN. If you passed a Map, use a plain object instead`,
      "invalid_payload",
    );
  }

  const declared = await api.request<View & { name: string; warnings?: string[] }>("PUT", path, request);
  for (const warning of declared.warnings ?? []) console.warn(`${declared.name}: ${warning}`);
  return declared;
}
