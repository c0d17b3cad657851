// Keeps this library from replaying the records of a library in another language, or of a newer library. Those may hash
// arguments and encode results differently, so such a replay could repeat a step or misread its result.

import { formatOf } from "../../old-records/formats.js";
import { ReplayDiverged } from "../errors.js";
import { FORMAT, LANGUAGE, type RecordState, type StepRecord } from "./records.js";

const hasOtherLanguage = (state: RecordState | undefined): boolean => (state?.language ?? LANGUAGE) !== LANGUAGE;

export const isForeign = (state: RecordState | undefined): boolean =>
  hasOtherLanguage(state) || formatOf(state) > FORMAT;

/** Returns an error if this library cannot replay one of the records. */
export function foreignRecordError(records: StepRecord[]): ReplayDiverged | undefined {
  const state = records.find((record) => isForeign(record.state))?.state;
  if (!state) return undefined;

  if (hasOtherLanguage(state)) {
    return new ReplayDiverged(
      `this task's steps were recorded in another language (${state.language}), so the ${LANGUAGE} library ` +
        `cannot replay them. A ${state.language} worker can continue the task. To prevent this error, use a ` +
        "different handler `version` in each language",
    );
  }

  return new ReplayDiverged(
    `this task's steps were recorded by a newer library (in format ${state.format}), so this library cannot replay ` +
      "them. Upgrade the worker's library",
  );
}
