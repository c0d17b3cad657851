// Says whether each job, a queued task that a library's worker answers in steps, ended with its whole answer or for a good reason,
// and whether a rate limit refused the ending of a task. A pure function over events:
//
//   job      id since answer                   a job, first sent at `since`, was accepted, and must get this answer
//   worked   id attempt                        a worker was running it
//   outcome  id status error attempt answer    what the server says of it at the end; none if the job does not exist
//   ending   id reply                          the reply to a provider's first `complete`, after many progress reports

import { affecting, mayBeLost } from "./losses.mjs";
import { covered, faultSpans } from "./spans.mjs";

/** The error types of a task that the server has reset. */
const RESET_ERRORS = ["store_restored", "commits_lost"];
/** A reset raises a task's attempt number by so much at least. */
const RESET_ATTEMPTS = 1_000;

/** Adds what is wrong to `problems`, and gives figures. */
export function checkJobs({ sorted, problems, losses, at }) {
  const of = (kind) => sorted.filter(({ e }) => e === kind);
  const workedAt = new Map(of("worked").map(({ id, t }) => [id, t]));
  const firstAttempts = new Map(
    of("worked")
      .toReversed()
      .map(({ id, attempt }) => [id, attempt]),
  );
  const outcomes = new Map(of("outcome").map((event) => [event.id, event]));
  const faults = faultSpans(sorted);

  for (const { t, id, since, answer: whole } of of("job")) {
    const about = `${at(t)} ${id}`;
    if (!outcomes.has(id)) {
      if (!mayBeLost(losses, since, t)) problems.add("an accepted task lost", about);
      continue;
    }
    const { status, error, attempt, answer } = outcomes.get(id);
    const ended = workedAt.get(id) ?? Infinity;
    const wasReset = RESET_ERRORS.includes(error) || attempt - firstAttempts.get(id) >= RESET_ATTEMPTS;
    if (wasReset && affecting(losses, since, ended).length === 0)
      problems.add("a task reset without cause", `${about}: ${error ?? `attempt ${attempt}`}`);

    if (status === "completed") {
      if (answer !== whole) problems.add("a hole in an answer", `${about}: "${answer}" instead of "${whole}"`);
    } else if (status !== "failed") {
      problems.add("a task that never ended", `${about}: ${status}`);
    } else if (!wasReset && covered(since, ended, faults) === 0) {
      problems.add("a task that failed without cause", `${about}: ${error}`);
    }
  }

  for (const { t, id, reply } of of("ending")) {
    if (reply === "rate_limited") problems.add("an ending refused by a rate limit", `${at(t)} ${id}`);
  }
  return { jobs: of("job").length, endings: of("ending").filter(({ reply }) => reply === "ok").length };
}
