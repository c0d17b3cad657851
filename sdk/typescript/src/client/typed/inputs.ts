// Wraps the input of a typed task before it is sent, and unwraps the input in the worker. The Python, TypeScript and
// Rust libraries use the same rules.
//
// A typed task has schemas for its input and output. Its handler can be called with plain JSON, or with a chat message
// of the form `{ text, message: { parts } }`. In a chat message, the value is in a `data` part or in the text.

import { InvalidRequest } from "../errors.js";
import type { ValidationResult } from "./schema.js";
import { type Fields, isFields } from "../values.js";

const hasOnly = (input: Fields, names: string[]): boolean => Object.keys(input).every((name) => names.includes(name));

const isMessage = (input: unknown): input is { text?: unknown; message: { parts: unknown[] } } =>
  isFields(input) &&
  isFields(input.message) &&
  Array.isArray(input.message.parts) &&
  hasOnly(input, ["text", "message", "options", "context"]);

const isText = (input: unknown): input is { text: string } =>
  isFields(input) && typeof input.text === "string" && hasOnly(input, ["text", "options"]);

/** Parses the text if it is a JSON object or array, and returns `undefined` otherwise. */
function jsonIn(text: string): object | undefined {
  try {
    const value: unknown = JSON.parse(text.replace(/^\ufeff+/, ""));
    return typeof value === "object" ? (value ?? undefined) : undefined;
  } catch {
    return undefined;
  }
}

export const asMessage = (input: unknown): Fields => ({
  parts: [{ type: "data", name: "input", data: input ?? null }],
});

/** Returns the input as the worker will see it, without undefined fields. */
const asSent = (input: unknown): unknown =>
  isFields(input) ? Object.fromEntries(Object.entries(input).filter(([, value]) => value !== undefined)) : input;

/**
 * Prepares the input of a typed task for sending. Usually the input is sent as it is, but in two cases it goes into the
 * `data` part of a chat message. In the first case, the input itself looks like a chat message or JSON text, so the
 * worker would misread it. In the second case, the call has `options`, which would get mixed with the input's fields.
 */
export function asTaskInput(input: unknown, hasOptions: boolean): unknown {
  const sent = asSent(input);
  const isAmbiguous = isMessage(sent) || (isText(sent) && jsonIn(sent.text) !== undefined);
  return isAmbiguous || hasOptions ? { message: asMessage(input) } : input;
}

/**
 * Returns the input to store in a schedule. Each run of the schedule either sends the input to a conversation or starts
 * a plain task, so the result is in a form that the worker can decode in both cases. A conversation accepts options
 * only with text. The function therefore throws if there are options and the input cannot be sent as text.
 */
export function asScheduledInput(input: unknown, isTyped: boolean, hasOptions: boolean): unknown {
  const sent = asSent(input);
  const isDocument = typeof input === "object" && input !== null;
  if (isTyped && isDocument && (hasOptions || isMessage(sent) || isText(sent))) return JSON.stringify(input);
  if (hasOptions && typeof input !== "string" && !isText(sent)) {
    const message =
      "this schedule sends its input to a conversation, so `options` requires a string input. Pass a " +
      "string, or set `conversation: null` instead";
    throw new InvalidRequest(message, "invalid_payload");
  }

  return input;
}

export function dataParts(taskInput: unknown): Fields[] {
  const parts = isMessage(taskInput) ? taskInput.message.parts : [];
  return parts.filter(isFields).filter(({ type }) => type === "data");
}

/**
 * Finds and validates the typed value in a task's input. If the input is a chat message, the value is in its first
 * `data` part. Without such a part, the value is read from the text that a person has typed.
 */
export async function findInput(
  taskInput: unknown,
  validate: (value: unknown) => Promise<ValidationResult>,
): Promise<ValidationResult> {
  const [part] = dataParts(taskInput);
  if (part) return validate(part.data ?? null);
  if (!isMessage(taskInput) && !isText(taskInput)) return validate(taskInput);

  const text = typeof taskInput.text === "string" ? taskInput.text : "";
  const asField = isMessage(taskInput) ? { text } : taskInput;
  const parsedJson = jsonIn(text);

  const first = await validate(parsedJson ?? asField);
  if (!first.issue) return first;
  if (parsedJson && first.issue.field === "text" && !("text" in parsedJson)) return validate(asField);

  const asPlainText = await validate(text);
  return asPlainText.issue ? first : asPlainText;
}
