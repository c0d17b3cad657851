// Converts an error reply on a Phoenix socket into an exception.

import { MusterError, Unavailable } from "../errors.js";

const RETRYABLE = [
  "channel_crash",
  "draining",
  "internal_error",
  "join crashed",
  "overloaded",
  "owner_unreachable",
  "rate_limited",
  "starting",
  "store_unavailable",
  "unmatched topic",
];

export function socketError(response: { reason: string; message?: string }): MusterError {
  const { reason, message = reason } = response;
  const ErrorClass = RETRYABLE.includes(reason) ? Unavailable : MusterError;
  return new ErrorClass(message, reason, response);
}
