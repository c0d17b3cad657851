// Keeps this library from replaying the records of a library in another language. The languages hash arguments and
// encode results differently, so such a replay could repeat a step or misread its result.

import { ReplayDiverged } from "../errors.js";
import { LANGUAGE, type StepRecord } from "./records.js";

/**
 * Returns an error if a record was written in another language. Older libraries stored no language, so their records
 * pass.
 */
export function languageError(records: StepRecord[]): ReplayDiverged | undefined {
  const language = records.map(({ state }) => state?.language).find((name) => name && name !== LANGUAGE);
  if (!language) return undefined;
  return new ReplayDiverged(
    `this task's steps were recorded in another language (${language}), so the ${LANGUAGE} library ` +
      `cannot replay them. Retry the task with a ${language} worker. To prevent this error, use a ` +
      "different handler `version` in each language",
  );
}
