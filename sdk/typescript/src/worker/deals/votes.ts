// Implements both sides of a team's vote. One task opens the vote and waits for the result, and each member casts a
// ballot.
//
// A team is a group of agents. `requestStep` runs a server request as a step, so that a replay does not repeat the
// request. A replay uses the step's `about` value to tell steps of the same name apart.

import { pathOf } from "../../client/http/api.js";
import type { Team } from "../../client/agents/accounts.js";
import { MusterError } from "../../client/errors.js";
import { isId } from "../../client/tasks/targets.js";
import { isFields } from "../../client/values.js";
import { type Attempt, warn } from "../attempt/attempt.js";
import { asFatalRejection, isNotFound, libraryFatal, printable } from "../errors.js";
import { receiveDeal } from "../operations/events.js";
import { idempotencyKey, requestStep } from "../operations/steps.js";
import { remainingMs, retryLaterAtLimit } from "./open-limits.js";

const DAY_MS = 86_400_000;
const LATE_BALLOT = "The vote has closed, so this ballot does not count, unless an earlier try has cast it.";

/** The input of a handler for `"vote"`. */
export interface VoteInput {
  team_id: string;
  /** The team's name. */
  team: string;
  vote_id: string;
  /** The question. */
  text: string;
  options: string[];
}

/** The options of `task.vote`. */
export interface VoteOptions {
  /** How long the vote stays open if some members do not vote. The default is one day. */
  timeoutMs?: number | undefined;
  /** With this many ballots, the vote has a result even if the missing ballots could have changed it. */
  quorum?: number | undefined;
}

async function teamId(attempt: Attempt, team: string): Promise<string> {
  if (isId(team)) return team;
  const [first, second] = await attempt.api.list<Team>(`/api/v1/teams?own_name=${encodeURIComponent(team)}`);
  if (!first) {
    throw libraryFatal(
      `this agent is not in a team named '${team}' that its owner has created: check the name, or add the agent to ` +
        "the team. For another owner's team, pass the team's id",
    );
  }
  if (second) throw libraryFatal(`this agent is in several teams named '${team}': pass the team's id`);
  return first.id;
}

export async function vote(
  attempt: Attempt,
  team: string,
  question: string,
  options: readonly string[],
  { timeoutMs = DAY_MS, quorum }: VoteOptions,
): Promise<string | null> {
  if (!(Number.isFinite(timeoutMs) && timeoutMs > 0)) throw libraryFatal("the `timeoutMs` of a vote must be positive");

  async function open(): Promise<string> {
    const { api, task } = attempt;
    const path = `${pathOf("teams", await teamId(attempt, team))}/votes`;
    const key = await idempotencyKey(attempt);
    const request = {
      question,
      options,
      period_s: Math.ceil(remainingMs(attempt, timeoutMs) / 1_000),
      quorum,
      key,
      waiting_task_id: task.id,
    };
    return (await api.request<{ vote_id: string }>("POST", path, request)).vote_id;
  }

  for (;;) {
    const id = await requestStep(attempt, { name: `vote in ${team}`, about: [question, options] }, () =>
      open().catch((error: unknown) => retryLaterAtLimit(attempt, error)),
    );
    // Wait for the event in which the server announces the result of the vote.
    const result = await receiveDeal(attempt, id, timeoutMs + DAY_MS);
    // The server withdraws a vote when the task that opened it ends. So if the vote is withdrawn, this task is a retry
    // that inherited the vote from the original task. Loop again to open a new vote.
    if (isFields(result) && result.withdrawn) continue;
    if (isFields(result) && typeof result.incomplete === "string") {
      throw asFatalRejection(new MusterError(result.incomplete, "vote_incomplete", { tally: result.tally }));
    }
    if (isFields(result) && "winner" in result) return result.winner as string | null;
    throw libraryFatal(`the vote in the team '${team}' has no result, because the team or the vote was erased`);
  }
}

export async function castBallot(attempt: Attempt, choice: unknown): Promise<void> {
  const { team_id, vote_id, options } = attempt.task.input as VoteInput;
  const option = choice ?? null;
  if (option !== null && !options.includes(option as string)) {
    throw libraryFatal(
      `the vote handler returned ${printable(option)}, which is not one of the options ${printable(options)}. ` +
        "Return an option, or null to abstain",
    );
  }

  await requestStep(attempt, { name: "cast the ballot", about: option }, async () => {
    try {
      await attempt.api.request("POST", `${pathOf("teams", team_id)}/votes/${vote_id}/ballot`, { option });
    } catch (error) {
      // "Not found" means that the vote has closed, perhaps because an earlier attempt already cast this ballot.
      if (!isNotFound(error)) throw error;
      if (option !== null) warn(`task ${attempt.task.id}: ${LATE_BALLOT}`);
    }
  });
}
