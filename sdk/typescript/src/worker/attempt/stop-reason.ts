// The reasons for interrupting a handler, and how they are derived from the server's messages.
//
// A task is parked when its worker releases it during a long wait. A revocation is the server's message that it has
// taken the claim away from the worker.

/**
 * The reason why a handler is being stopped. If the reason is "parked" or "shutdown", the task continues later in a new
 * attempt. The value "lost" means that the worker no longer has the task for any other reason, for example because its
 * claim expired.
 */
export type StopReason = "parked" | "cancelled" | "timed_out" | "deadline" | "shutdown" | "lost";

export const reasonOfRevocation = (reason: unknown): StopReason =>
  reason === "cancelled" || reason === "deadline" ? reason : "lost";

/** Maps the status of a task whose claim was lost. Only a deadline can fail a task while a worker holds its claim. */
export function reasonOfStatus(status: unknown): StopReason {
  if (status === "cancelled") return "cancelled";
  return status === "failed" ? "deadline" : "lost";
}
