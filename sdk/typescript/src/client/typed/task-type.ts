// A task type is a capability with the schemas of its input and output. A worker and its callers share it.
//
// A capability is a named kind of task that workers serve, such as "refund".

import { TaskFailed } from "../errors.js";
import { findInput } from "./inputs.js";
import { checkOptionNames } from "../option-names.js";
import { validateSchema, type ValidationResult, jsonSchemaOf, type Schema } from "./schema.js";
import type { Json } from "../values.js";

/** The default schema type, which accepts any JSON value. */
export type AnySchema = Schema<Json, Json>;

/** The schemas of a task's input and output. */
export interface TaskSchemas<In extends Schema = AnySchema, Out extends Schema = AnySchema> {
  input?: In | undefined;
  output?: Out | undefined;
  /**
   * A JSON Schema that describes the input. Muster shows this schema in its web console and to clients of protocol
   * endpoints. By default, the schema is generated from the `input` option, provided that your schema library can
   * export JSON Schema.
   */
  inputSchema?: object | undefined;
}

/**
 * A capability name with its input and output schemas, created by `taskType`. Use the same task type in the worker and
 * in its clients.
 */
export interface TaskType<In extends Schema = AnySchema, Out extends Schema = AnySchema> extends TaskSchemas<In, Out> {
  capability: string;
}

export const SCHEMA_OPTIONS = ["input", "output", "inputSchema"];

/** An input or output does not match its schema. `details.field` names the invalid field. */
export class TypeMismatch extends TaskFailed {}

/**
 * Declares the input and output types of a capability, as in `taskType("refund", { input: Order, output: Receipt })`.
 * You can use any Standard Schema library.
 */
export function taskType<In extends Schema = AnySchema, Out extends Schema = AnySchema>(
  capability: string,
  schemas: TaskSchemas<In, Out>,
): TaskType<In, Out> {
  if (typeof capability !== "string") {
    throw new TypeError('the first argument must be the capability name, as in taskType("refund", { input: Order })');
  }

  checkOptionNames("a task type", schemas, SCHEMA_OPTIONS);
  const { input, output, inputSchema } = schemas;
  for (const [side, schema] of Object.entries({ input, output })) {
    if (schema !== undefined && typeof schema?.["~standard"]?.validate !== "function") {
      throw new TypeError(
        `the ${side} of "${capability}" cannot be validated: pass a Standard Schema, such as a Zod or Valibot ` +
          "schema",
      );
    }
  }

  return { capability, input, output, inputSchema };
}

/** Returns a target's name, and its task type if it has one. */
export const splitTarget = <Name extends string | undefined>(target: Name | TaskType): [Name | string, TaskType?] =>
  typeof target === "object" && target !== null ? [target.capability, target] : [target];

export function inputSchemaOf({ capability, input, inputSchema }: TaskType): object | undefined {
  try {
    return inputSchema ?? (input && jsonSchemaOf(input));
  } catch (cause) {
    const reason = (cause as Error).message;
    throw new TypeError(
      `the input of "${capability}" cannot be converted to JSON Schema (${reason}). You must set ` +
        "`inputSchema` yourself",
      { cause },
    );
  }
}

/**
 * Validates a JSON value. A `null` in JSON may originally have been `undefined`. So if the schema rejects `null`, the
 * function also tries `undefined`.
 */
async function validateJson(schema: Schema, value: unknown): Promise<ValidationResult> {
  const checked = await validateSchema(schema, value ?? null);
  if (!checked.issue || (value ?? null) !== null) return checked;
  const asUndefined = await validateSchema(schema, undefined);
  return asUndefined.issue ? checked : asUndefined;
}

export function typeMismatch(side: "input" | "output", field: string, reason: string): TypeMismatch {
  const message = `the ${side} is invalid${field && ` at ${field}`}: ${reason}`;
  return new TypeMismatch({ type: `invalid_${side}`, message, details: { field } });
}

function valueOf(side: "input" | "output", checked: ValidationResult): unknown {
  if (!checked.issue) return checked.value;
  throw typeMismatch(side, checked.issue.field, checked.issue.reason);
}

/** `onValue` receives each JSON value that is tried, so its last argument is the one that was decoded. */
export async function decodeInput(
  { input }: TaskType,
  taskInput: unknown,
  onValue?: (value: unknown) => void,
): Promise<unknown> {
  function validate(value: unknown): Promise<ValidationResult> {
    onValue?.(value);
    return input ? validateJson(input, value) : Promise.resolve({ value });
  }
  return valueOf("input", await findInput(taskInput, validate));
}

/**
 * Validates the JSON form of an output, which is what callers receive. Returns the parsed value, which must not be
 * sent, because each caller applies the schema's transforms itself.
 */
export async function checkOutput({ output }: TaskType, json: unknown): Promise<unknown> {
  return output ? valueOf("output", await validateJson(output, json)) : json;
}

export async function decodeOutput({ output }: TaskType, json: unknown): Promise<unknown> {
  if (!output) return json;
  const checked = await validateJson(output, json);
  // The schema may say that the task returns nothing. Such a child task can still produce a string, because its
  // streamed text becomes its result. So if the schema rejects a string, try `null` instead.
  const asNull = checked.issue && typeof json === "string" ? await validateJson(output, null) : checked;
  return valueOf("output", asNull.issue ? checked : asNull);
}
