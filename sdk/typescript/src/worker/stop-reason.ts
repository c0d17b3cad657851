// Why a handler is interrupted, and how the server's messages map to that.

/**
 * Why a handler is being stopped. After `parked` and `shutdown` its task continues in another attempt. `lost` covers every
 * other end of the attempt, such as an expired claim.
 */
export type StopReason = "parked" | "cancelled" | "timed_out" | "deadline" | "shutdown" | "lost";

export const reasonOfRevocation = (reason: unknown): StopReason =>
  reason === "cancelled" || reason === "deadline" ? reason : "lost";

/** Only its deadline fails a task while a worker holds the claim. */
export function reasonOfStatus(status: unknown): StopReason {
  if (status === "cancelled") return "cancelled";
  return status === "failed" ? "deadline" : "lost";
}
