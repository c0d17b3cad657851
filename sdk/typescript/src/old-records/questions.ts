// Finds the questions of formats 0 and 1, whose digests cover the default answer.

import type { Fields } from "../client/values.js";
import { digest } from "../worker/replay/digests.js";
import { FORMAT, type Records } from "../worker/replay/records.js";

/** Returns the digests that a record of this question may have, if the question has or had a default. */
export function oldQuestionDigests(question: Fields): string[] {
  // An approval has only two possible defaults, so it is found even if its default has changed.
  const variants = question.kind === "approval" ? [true, false].map((value) => ({ ...question, default: value })) : [];
  return [question, ...variants].map(digest);
}

/** Returns the name in the record key of a question that has no id. */
export function oldQuestionName(records: Records, parentKey: string, question: Fields): string | undefined {
  if (records.lowestFormat === FORMAT) return undefined;
  return oldQuestionDigests(question).find((name) => records.withKeyPrefix(`${parentKey}/question:${name}`).length > 0);
}
