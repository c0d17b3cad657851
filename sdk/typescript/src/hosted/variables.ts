// Chooses the environment variables that hosted code finds in its `env`.

/**
 * Leaves out Muster's own variables, such as the host's key, so that code which shows its settings shows no credential.
 * The code has no sandbox, and can still read `process.env`.
 */
export function withoutMusterVariables<T>(variables: Record<string, T>): Record<string, T> {
  return Object.fromEntries(Object.entries(variables).filter(([name]) => !name.startsWith("MUSTER_")));
}
