// What a JSON schema says of each place in a value, and what a program that was written against an older one misses.

/** The schema behind a reference within its document. */
const behind = (document, reference) =>
  reference
    .slice(2)
    .split("/")
    .reduce((part, name) => part?.[name.replaceAll("~1", "/").replaceAll("~0", "~")], document);

/**
 * Every place of a value that fits a schema, such as `tasks[].id`: { types, values, required }. `values` is what an
 * enumeration takes, else undefined. What refers to itself is followed once.
 */
export function places(document, schema, at = "", above = [], found = new Map()) {
  if (!schema || typeof schema !== "object") return found;
  if (schema.$ref) {
    if (!above.includes(schema.$ref))
      places(document, behind(document, schema.$ref), at, [...above, schema.$ref], found);
    return found;
  }
  const place = found.get(at) ?? { types: new Set(), values: new Set(), required: false, open: false };
  found.set(at, place);
  for (const type of [schema.type ?? []].flat()) place.types.add(type);
  for (const value of schema.enum ?? ("const" in schema ? [schema.const] : [])) place.values.add(value);
  if (!schema.enum && !("const" in schema) && schema.type && schema.type !== "null") place.open = true;
  for (const part of [...(schema.allOf ?? []), ...(schema.oneOf ?? []), ...(schema.anyOf ?? [])])
    places(document, part, at, above, found);
  if (schema.items) places(document, schema.items, `${at}[]`, above, found);
  for (const [name, field] of Object.entries(schema.properties ?? {})) {
    const inner = at ? `${at}.${name}` : name;
    places(document, field, inner, above, found);
    // What only refers to something further up has no place of its own yet.
    if (!found.has(inner)) found.set(inner, { types: new Set(), values: new Set(), required: false, open: true });
    if (schema.required?.includes(name)) found.get(inner).required = true;
  }
  return found;
}

const parent = (at) => (at.endsWith("[]") ? at.slice(0, -2) : at.slice(0, Math.max(0, at.lastIndexOf("."))));
const apart = (then, now) =>
  then.size > 0 &&
  now.size > 0 &&
  ![...then].some(
    (type) => now.has(type) || (type === "integer" && now.has("number")) || (type === "number" && now.has("integer")),
  );

/** What somebody who sends by the older schema is refused now. */
export function refusedNow(then, now) {
  const wrong = [];
  for (const [at, was] of then) {
    const is = now.get(at);
    if (!is) wrong.push(`takes no ${at} any more`);
    else if (apart(was.types, is.types)) wrong.push(`${at} was ${[...was.types]}, and is ${[...is.types]}`);
    else if (!is.open && !was.open)
      for (const value of was.values)
        if (is.values.size > 0 && !is.values.has(value)) wrong.push(`${at} takes no ${JSON.stringify(value)} any more`);
  }
  for (const [at, is] of now) {
    if (is.required && !then.get(at)?.required && then.has(parent(at))) wrong.push(`needs ${at} now`);
  }
  return wrong;
}

/** What somebody who reads by the older schema does not find now. */
export function missedNow(then, now) {
  const wrong = [];
  for (const [at, was] of then) {
    const is = now.get(at);
    if (!is) wrong.push(`has no ${at} any more`);
    else if (apart(was.types, is.types)) wrong.push(`${at} was ${[...was.types]}, and is ${[...is.types]}`);
  }
  return wrong;
}
