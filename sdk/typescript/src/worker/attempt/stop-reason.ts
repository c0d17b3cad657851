// The reasons for interrupting a handler, and how they are derived from the server's messages.
//
// A revocation is a message in which the server tells a worker that the worker may no longer run a task.

/**
 * The reason why a handler is being stopped. After "parked" or "shutdown", the task continues later in a new attempt.
 * "lost" covers all remaining ways in which a worker can lose a task. For example, the worker's claim (its exclusive
 * right to run the task) may have expired.
 */
export type StopReason = "parked" | "cancelled" | "timed_out" | "deadline" | "shutdown" | "lost";

export const reasonOfRevocation = (reason: unknown): StopReason =>
  reason === "cancelled" || reason === "deadline" ? reason : "lost";

/**
 * Derives the stop reason from the task's status, after the worker has lost the task. The status "failed" means that
 * the task missed its deadline, because nothing else can fail a task while a worker holds it.
 */
export function reasonOfStatus(status: unknown): StopReason {
  if (status === "cancelled") return "cancelled";
  return status === "failed" ? "deadline" : "lost";
}
