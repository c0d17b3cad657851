// Checks values with a schema of Zod, Valibot, ArkType or any other library that follows standardschema.dev.

import type { Fields } from "../values.js";

/** A schema that implements the Standard Schema interface, such as a Zod or Valibot schema. */
export interface Schema<Output = unknown, Input = unknown> {
  readonly "~standard": {
    readonly validate: (value: unknown) => unknown;
    readonly types?: { readonly input: Input; readonly output: Output } | undefined;
  };
}

/** The type of the values that a schema accepts, before parsing. */
export type Accepted<S extends Schema> = NonNullable<S["~standard"]["types"]>["input"];
/** The output type of a schema after parsing. */
export type Parsed<S extends Schema> = NonNullable<S["~standard"]["types"]>["output"];

interface Issue {
  message: string;
  path?: readonly (PropertyKey | { key: PropertyKey })[];
}

export interface ValidationIssue {
  /** The path of the invalid field, such as `items[0].count`. */
  field: string;
  reason: string;
}

export type ValidationResult = { value: unknown; issue?: undefined } | { issue: ValidationIssue };

function fieldOf({ path = [] }: Issue): string {
  const keys = Array.from(path, (segment) => (typeof segment === "object" ? segment.key : segment));
  const names = keys.map((key) => (typeof key === "number" ? `[${key}]` : `.${String(key)}`));
  return names.join("").replace(/^\./, "");
}

export async function validateSchema(schema: Schema, input: unknown): Promise<ValidationResult> {
  const { value, issues } = (await schema["~standard"].validate(input)) as { value?: unknown; issues?: Issue[] };
  if (!issues) return { value };
  const [first = { message: "the value does not match the schema" }] = issues;
  return { issue: { field: fieldOf(first), reason: first.message } };
}

/**
 * Returns a JSON Schema that describes the values that `schema` accepts. Returns `undefined` if the schema library does
 * not implement Standard JSON Schema.
 */
export function jsonSchemaOf(schema: Schema): object | undefined {
  const { vendor, jsonSchema } = schema["~standard"] as {
    vendor?: string;
    jsonSchema?: { input(options: Fields): object };
  };
  // Some fields, such as `z.coerce.date()`, cannot be expressed in JSON Schema. By default, one such field makes Zod
  // fail the whole conversion, so tell Zod to allow any value there.
  const libraryOptions = vendor === "zod" ? { unrepresentable: "any" } : undefined;
  return jsonSchema?.input({ target: "draft-2020-12", libraryOptions });
}
