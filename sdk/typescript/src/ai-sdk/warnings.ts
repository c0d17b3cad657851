// What the context tracker reports about a change that a replay may lack.

export interface Warning {
  code: string;
  message: string;
  remedy: string;
  /** True if the replay must not go on. */
  stops?: boolean;
}

export const contextNotRestored = (step: string, label: string, reason: string): Warning => ({
  code: "run_state_changed",
  message: `The step '${step}' changed \`${label}\`, and the replay cannot repeat that change, because ${reason}.`,
  remedy: "Create the context with the same values in every attempt, and put only plain data into it.",
  stops: true,
});
