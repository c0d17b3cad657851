// The errors of requests and tasks.

import { asText, type Fields, isFields } from "./values.js";

/** The base class of all client errors. `code` is a stable error code from the server, such as `not_found`. */
export class MusterError extends Error {
  override name = "MusterError";

  /** @param code The server's stable name for the error, such as `not_found`. */
  constructor(
    message: string,
    readonly code: string,
    readonly details: Fields = {},
  ) {
    super(message);
  }
}

/** A field of the request is missing, invalid or too large. */
export class InvalidRequest extends MusterError {
  override name = "InvalidRequest";
}

/**
 * A function was given an option that it does not know or cannot honour. `details.field` names the option. In a
 * handler, this error fails the task without retrying.
 */
export class RejectedOption extends InvalidRequest {}

/** The key is missing, is unknown, or does not have permission for this request. */
export class Unauthorized extends MusterError {
  override name = "Unauthorized";
}

/** The requested resource does not exist, or belongs to another account. */
export class NotFound extends MusterError {
  override name = "NotFound";
}

/** The request is not allowed in the current state of the task or conversation. */
export class Conflict extends MusterError {
  override name = "Conflict";
}

/** The server was still unreachable or overloaded after the client retried the request. */
export class Unavailable extends MusterError {
  override name = "Unavailable";
}

/**
 * The task restarted its output, for example because its worker died or its handler threw an error. Discard the text
 * received so far, and call `textStream()` again.
 */
export class Restarted extends MusterError {
  override name = "Restarted";
}

/**
 * A subscription to a channel may have missed messages, and has ended. `details.reason` says why, as in `ChannelGap`.
 */
export class MessagesMissed extends MusterError {
  override name = "MessagesMissed";
}

/** The task failed or was cancelled. The `code` field contains the type of the task's error. */
export class TaskFailed extends MusterError {
  override name = "TaskFailed";

  constructor(error: unknown) {
    const { type, message, details } = isFields(error) ? error : {};
    super(asText(message ?? error), asText(type ?? "failed"), isFields(details) ? details : {});
  }
}
