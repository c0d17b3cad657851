// Finds the fields inside a typed input that the client has probably misspelt.
//
// A nested object often comes from another system, and has many fields that the type does not need. An unknown field
// therefore counts only if its name resembles that of an absent one.

import { isDeepStrictEqual } from "node:util";
import { type Fields, isFields } from "../../client/values.js";

/** Shorter names, such as `x` and `y`, resemble each other without being misspelt. */
const NAME_CHARS_MIN = 4;

/** Returns the names of an object's fields. The list is empty if they are unknown, or if any name is allowed. */
export function declaredFields({ properties, additionalProperties }: Fields): string[] {
  return isFields(properties) && !additionalProperties ? Object.keys(properties) : [];
}

/** A valid input can lack a required field only if the schema supplies it, for example by renaming another one. */
export const isRequired = ({ required }: Fields, name: string): boolean =>
  Array.isArray(required) && required.includes(name);

/** Maps the path of each misspelt field below the top level, such as `items[].euro`, to the path that was meant. */
export function misspeltFields(root: Fields, input: unknown, decodedInput: unknown): Map<string, string> {
  const found = new Map<string, string>();

  function visit(unresolved: unknown, value: unknown, decoded: unknown, path: string): void {
    if (typeof value !== "object" || value === null) return;
    const schema = resolved(root, unresolved, value);

    if (Array.isArray(value)) {
      const leading: unknown[] = Array.isArray(schema.prefixItems) ? schema.prefixItems : [];
      for (const [index, item] of value.entries()) {
        visit(leading[index] ?? schema.items, item, memberOf(decoded, index), `${path}[]`);
      }
      return;
    }

    const properties = isFields(schema.properties) ? schema.properties : {};
    const declared = path === "" ? [] : declaredFields(schema);
    const absent = declared.filter((name) => !Object.hasOwn(value, name) && !isRequired(schema, name));
    for (const [name, item] of Object.entries(value)) {
      if (Object.hasOwn(properties, name)) {
        visit(properties[name], item, memberOf(decoded, name), path === "" ? name : `${path}.${name}`);
      } else if (isFields(schema.additionalProperties)) {
        visit(schema.additionalProperties, item, memberOf(decoded, name), `${path}[]`);
      } else {
        const meant = absent.find((candidate) => areSimilar(name, candidate));
        if (meant === undefined || wasRenamed(properties[meant], item, memberOf(decoded, meant))) continue;
        found.set(`${path}.${name}`, `${path}.${meant}`);
      }
    }
  }

  /** Whether the schema has filled an absent field from the sent value, as `z.preprocess` can. */
  function wasRenamed(field: unknown, sent: unknown, decoded: unknown): boolean {
    const hasDefault = [field, resolved(root, field, sent)].some((schema) => memberOf(schema, "default") !== undefined);
    return hasDefault ? isDeepStrictEqual(sent, decoded) : decoded !== undefined;
  }

  visit(root, input, decodedInput, "");
  // Every attempt must report the fields in the same order.
  return new Map([...found].sort(([one], [other]) => (one < other ? -1 : 1)));
}

function memberOf(owner: unknown, key: string | number): unknown {
  return typeof owner === "object" && owner !== null ? Object.getOwnPropertyDescriptor(owner, key)?.value : undefined;
}

/** Returns the schema of a value. It is empty if the value fits several members of a union. */
function resolved(root: Fields, schema: unknown, value: unknown): Fields {
  if (!isFields(schema)) return {};

  const union = schema.anyOf ?? schema.oneOf;
  const listed: unknown[] = Array.isArray(union) ? union : [schema];
  let members = listed.filter(isFields).map((member) => dereferenced(root, member));
  members = members.filter(({ type }) => type !== "null");
  if (members.length > 1) members = members.filter((member) => mayDescribe(member, value));

  const [member, ...others] = members;
  return member && others.length === 0 ? member : {};
}

/** Judges a member of a union by its type, its required fields and its tags. */
function mayDescribe(member: Fields, value: unknown): boolean {
  const type = Array.isArray(value) ? "array" : "object";
  if ((member.type ?? type) !== type) return false;
  if (!isFields(value) || !isFields(member.properties)) return true;

  for (const [name, field] of Object.entries(member.properties)) {
    if (!Object.hasOwn(value, name)) {
      if (isRequired(member, name)) return false;
    } else if (isFields(field)) {
      const tags = "const" in field ? [field.const] : field.enum;
      if (Array.isArray(tags) && !tags.includes(value[name])) return false;
    }
  }
  return true;
}

function dereferenced(root: Fields, member: Fields): Fields {
  if (typeof member.$ref !== "string") return member;

  let target: unknown = root;
  for (const key of member.$ref.split("/").slice(1)) target = isFields(target) ? target[key] : undefined;
  return isFields(target) ? target : {};
}

/** Whether two names differ only in case, in separators, and in one letter or one swap of neighbouring letters. */
function areSimilar(name: string, otherName: string): boolean {
  const one = [...name.toLowerCase().replace(/[_-]/g, "")];
  const other = [...otherName.toLowerCase().replace(/[_-]/g, "")];
  const isShort = Math.max(one.length, other.length) < NAME_CHARS_MIN;

  while (one.length > 0 && one.at(-1) === other.at(-1)) {
    one.pop();
    other.pop();
  }
  while (one.length > 0 && one[0] === other[0]) {
    one.shift();
    other.shift();
  }

  const rest = [...one, ...other].join("");
  if (rest === "") return true;
  // Names such as `line1` and `line2` belong to different fields.
  if (isShort || /[0-9]/.test(rest)) return false;
  const isSwap = one.length === 2 && other.length === 2 && one[0] === other[1] && one[1] === other[0];
  return isSwap || Math.max(one.length, other.length) === 1;
}
