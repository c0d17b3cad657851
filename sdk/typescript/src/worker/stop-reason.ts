// Why a handler is interrupted, and how the server's messages map to that.

/**
 * The reason why a handler is being stopped. If the reason is "parked" or "shutdown", the task continues later in a new
 * attempt. The value "lost" means that the worker no longer has the task for any other reason, for example because its
 * claim expired.
 */
export type StopReason = "parked" | "cancelled" | "timed_out" | "deadline" | "shutdown" | "lost";

export const reasonOfRevocation = (reason: unknown): StopReason =>
  reason === "cancelled" || reason === "deadline" ? reason : "lost";

/** Only its deadline fails a task while a worker holds the claim. */
export function reasonOfStatus(status: unknown): StopReason {
  if (status === "cancelled") return "cancelled";
  return status === "failed" ? "deadline" : "lost";
}
