// Decides whether another owner may read the message of the error that fails a task.
//
// The server shows that message to another owner only if the error has `details.for_client`. A handler writes the
// message of a `Fatal` or `Retry` for the task's client. The library throws the same classes with texts that describe
// the handler's code, and only the stack trace tells those errors apart.

import { TypeMismatch } from "../../client/typed/task-type.js";
import { errorToJson, Fatal, Retry } from "../errors.js";

/** Returns the line of the stack trace that says where an error was created. */
function creationSite({ stack = "", message }: Error): string | undefined {
  const messageAt = stack.indexOf(message);
  if (messageAt < 0) return undefined;
  const lines = stack.slice(messageAt + message.length).split("\n");
  return lines.slice(1).find((line) => /^\s+at (?!new )/.test(line));
}

/** The library's folder, as stack traces name it. It is unknown if the library has been bundled with the handler. */
const LIBRARY_FOLDER = /([^\s(]+[\\/])worker[\\/]attempt[\\/]shared-errors\.[jt]s:/.exec(
  creationSite(new Error("library")) ?? "",
)?.[1];

function isForClient(error: unknown): boolean {
  // A child's `invalid_input` has another class, so this error is about the task's own input.
  if (error instanceof TypeMismatch) return error.code === "invalid_input";
  if (error instanceof Fatal && error.clientFault) return true;
  if (!(error instanceof Fatal || error instanceof Retry) || LIBRARY_FOLDER === undefined) return false;

  const site = creationSite(error);
  return site !== undefined && !site.includes(LIBRARY_FOLDER);
}

/** Returns the JSON form of the error with which the handler has failed. */
export function failureToJson(error: unknown, step: string | undefined): object {
  const json = errorToJson(error, step);
  if (isForClient(error)) json.details.for_client = true;
  return json;
}
