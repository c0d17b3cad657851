// Finds the fields of a typed input that differ from an absent optional field only in case or separators, such as
// `unit_price` for `unitPrice`. The handler would silently get that field's default.

import { isDeepStrictEqual } from "node:util";
import { type Fields, isFields } from "../../client/values.js";

/** Returns the names of an object's fields. The list is empty if they are unknown, or if any name is allowed. */
function declaredFields({ properties, additionalProperties }: Fields): string[] {
  return isFields(properties) && !additionalProperties ? Object.keys(properties) : [];
}

/** A valid input can lack a required field only if the schema supplies it, for example by renaming another one. */
const isRequired = ({ required }: Fields, name: string): boolean => Array.isArray(required) && required.includes(name);

const lettersOf = (name: string): string => name.toLowerCase().replace(/[_\-. ]/g, "");

/** Maps the path of each misspelt field, such as `items[].unit_price`, to the path that was meant. */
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
    const prefix = path === "" ? "" : `${path}.`;
    const absent = declaredFields(schema).filter((name) => !Object.hasOwn(value, name) && !isRequired(schema, name));
    for (const [name, item] of Object.entries(value)) {
      if (Object.hasOwn(properties, name)) {
        visit(properties[name], item, memberOf(decoded, name), prefix + name);
      } else if (isFields(schema.additionalProperties)) {
        visit(schema.additionalProperties, item, memberOf(decoded, name), `${path}[]`);
      } else {
        const meant = absent.find((candidate) => lettersOf(name) === lettersOf(candidate));
        if (meant === undefined || wasRenamed(properties[meant], item, memberOf(decoded, meant))) continue;
        found.set(prefix + name, prefix + meant);
      }
    }
  }

  /** Whether the schema has filled an absent field from the sent value, as `z.preprocess` can. */
  function wasRenamed(field: unknown, sent: unknown, decoded: unknown): boolean {
    const hasDefault = [field, resolved(root, field, sent)].some((schema) => memberOf(schema, "default") !== undefined);
    return hasDefault ? isDeepStrictEqual(sent, decoded) : decoded !== undefined;
  }

  visit(root, input, decodedInput, "");
  return found;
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
