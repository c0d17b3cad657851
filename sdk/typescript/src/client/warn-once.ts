// Logs a warning about a mistake in the application's code once, however many instances or requests repeat the mistake.

/** A warning may quote a value that clients choose, so the list must not grow without limit. */
const WARNINGS_MAX = 1_000;

const logged = new Set<string>();

export function warnOnce(message: string): void {
  if (logged.has(message) || logged.size >= WARNINGS_MAX) return;
  logged.add(message);
  console.error(`muster-agents: ${message}`);
}
