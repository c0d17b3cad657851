// Decides whether another owner may read the message of the error that fails a task.
//
// The server shows that message to another owner only if the error has `details.for_client`. A handler writes the
// message of a `Fatal` or `Retry` for the task's client. The library throws the same classes with texts that describe
// the handler's code, and marks those errors with `libraryFatal` or `asLibraryError`.

import { TypeMismatch } from "../../client/typed/task-type.js";
import { errorToJson, Fatal, isMarkedForClient, NoDeal, Retry } from "../errors.js";

function isForClient(error: unknown): boolean {
  // A child's `invalid_input` has another class, so this error is about the task's own input.
  if (error instanceof TypeMismatch) return error.code === "invalid_input";
  if (error instanceof NoDeal) return false;
  return (error instanceof Fatal || error instanceof Retry) && isMarkedForClient(error);
}

/** Returns the JSON form of the error with which the handler has failed. */
export function failureToJson(error: unknown, step: string | undefined): object {
  const json = errorToJson(error, step);
  if (isForClient(error)) json.details.for_client = true;
  return json;
}
