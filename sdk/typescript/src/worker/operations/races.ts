// Implements `task.race`, which runs several functions (branches) concurrently and returns the first result. Each
// branch runs as a step, so the server stores a record of the winner. A replay finds that record, and runs no other
// branch.

import { asText } from "../../client/values.js";
import type { Attempt } from "../attempt/attempt.js";
import { errorToJson, Interrupted, libraryFatal, ReplayDiverged } from "../errors.js";
import { awaitHandover, mustHandOver } from "./handover.js";
import { PARTIAL } from "../replay/record-matching.js";
import { isFinished } from "../replay/records.js";
import type { Scope } from "../replay/scope.js";
import { raceUncertain } from "../stops.js";
import { oweRecordedPath, runOnce } from "./steps.js";

type Branches = Record<string, () => unknown>;

function runBranches(attempt: Attempt, race: Scope, branches: Branches): Promise<[string, unknown]> {
  const { replay } = attempt;
  const all = Object.entries(branches);
  const finishedBranches = all.filter(([name]) => isFinished(replay.records.get(`${race.key}/branch:${name}#1`)));
  const { status, result } = replay.records.get(race.key) ?? {};
  if (status === "completed" && finishedBranches.length === 0) {
    throw new ReplayDiverged(
      `the race '${race.label}' no longer has the branch '${asText(result)}', which finished first in an earlier ` +
        "attempt. The replay needs that branch, so add it back to task.race()",
    );
  }

  // As soon as one branch has a result or an error, abort all other branches.
  function onSettled(winner: Scope): void {
    const losers = [...race.open].filter((branch) => branch !== winner);
    for (const { participant, label } of losers) {
      if (participant?.clock.outsideEnd !== undefined) attempt.stop(raceUncertain(label));
    }
    attempt.signalAborted(losers.flatMap((loser) => replay.abort(loser)));
  }

  return new Promise((resolve, reject) => {
    for (const [name, work] of finishedBranches.length > 0 ? finishedBranches.slice(0, 1) : all) {
      const branchResult = attempt.runIn(race, () =>
        runOnce(attempt, { kind: "branch", name: `branch:${name}`, label: name }, work, { onSettled }),
      );
      const onBranchError = (error: Error): void => {
        if (!(error instanceof Interrupted) || attempt.hasEnded || race.isAborted) reject(error);
      };
      branchResult.then((value) => resolve([name, value]), onBranchError);
    }
  });
}

export function race(attempt: Attempt, branches: Branches, id: string | undefined): Promise<unknown> {
  const { replay } = attempt;
  const label = Object.keys(branches).join(", ");
  if (!label || Object.values(branches).some((work) => typeof work !== "function")) {
    throw libraryFatal(
      "task.race() needs an object of named functions, as in task.race({ answer: () => task.ask(…), … })",
    );
  }

  // A replay normally recognizes an operation by `digest`, the hash of its arguments. A race has no arguments to hash,
  // so its `digest` is the placeholder `PARTIAL`. If the race has no id either, it is matched to its record like a step
  // without arguments.
  const operation = { kind: "race", name: `race:${id ?? label}`, label, digest: PARTIAL } as const;
  return attempt.operation(id ? operation : { ...operation, recognition: "step" }, async (scope, record) => {
    const isNew = !isFinished(record);
    // A worker that is shutting down leaves a new race to the next worker.
    if (!record && mustHandOver(attempt, scope)) await awaitHandover(attempt, scope);

    // Puts back the events that the losing branches received, and marks the open records of those branches
    // as withdrawn. The server then cancels their questions and child tasks.
    async function withdrawLosers(): Promise<void> {
      attempt.throwIfEnded(scope);
      if (!isNew) return;
      attempt.wakeAll(attempt.inboxes.withdrawInside(scope.key, replay.records));
      replay.withdrawInside(scope.key);
      if (replay.records.hasPending) await attempt.save(scope);
    }

    try {
      const [name, value] = await runBranches(attempt, scope, branches);
      await withdrawLosers();
      if (isNew) await attempt.finish(scope, { status: "completed", result: name });
      return { name, value };
    } catch (error) {
      await withdrawLosers();
      if (record?.status === "caught") oweRecordedPath(attempt, scope, record, error);
      replay.recordFailure(scope, error, isNew ? { error: errorToJson(error) } : undefined);
      throw error;
    }
  });
}
