// G1, G2 and G9: what a handler has once been given stays the same, unless a caller asks for it to be repeated.

import { isDeepStrictEqual } from "node:util";
import { isInside, isPlainRequest, PARALLEL, violation } from "./history.mjs";
import { contradiction, subjectOf, withMemories } from "./memories.mjs";

const WITH_STABLE_VALUE = new Set([
  "step",
  "group",
  "call",
  "receive",
  "callback",
  "ask",
  "race",
  "url",
  "deal",
  "vote",
  "message",
]);

export function* recordedValues(history) {
  for (const { entry, result } of withMemories(history)) {
    if (!result) continue;
    if (entry.type === "effect") {
      yield contradiction(history, "G1", "repeated a recorded step", entry, result);
      continue;
    }
    // A branch's value counts only once its race has been decided.
    const isBranch = history.operation(entry.op).around.at(-1)?.kind === "race";
    if (WITH_STABLE_VALUE.has(history.kindOf(entry.op)) && !isBranch && !isDeepStrictEqual(result.value, entry.value))
      yield contradiction(history, "G2", "changed an earlier result", entry, result);
  }
}

/** A step may have used everything before it. Whoever is given its recorded result must have seen the same before it. */
export function* consistentPast(history) {
  const outcomesBefore = (entry) => {
    const beside = history.operation(entry.op).around.filter(({ kind }) => PARALLEL.has(kind));
    const isComparable = ({ op: id, type }) => {
      if (!["returned", "raised"].includes(type) || !["map", ...WITH_STABLE_VALUE].includes(history.kindOf(id)))
        return false;
      const op = history.operation(id);
      const isBeside = (outer) => history.operation(outer.id).handler === op.handler && isInside(op, outer.id);
      // A `finally` step that reverses nothing is kept although the failed step before it runs again.
      const kept = history.operation(entry.op);
      const isBeforeFinally = kept.kind === "finally" && kept.reversesNothing && isInside(op, kept.id);
      return op.around.at(-1)?.kind !== "race" && !beside.some(isBeside) && !isBeforeFinally;
    };
    const lines = history.runBefore(entry.task, entry).filter(isComparable);
    const outcomeOf = ({ type, value }) => (type === "raised" ? type : JSON.stringify(value));
    return new Map(lines.map((line) => [subjectOf(history, line), outcomeOf(line)]));
  };
  for (const entry of history.all("returned")) {
    const effect = history.all("effect").find(({ value }) => value === entry.value);
    if (!effect) continue;
    if (effect.op !== entry.op) yield violation("G2 a step got the result of another", entry, entry.op);
    const now = outcomesBefore(entry);
    for (const [op, then] of outcomesBefore(effect)) {
      if (now.has(op) && now.get(op) !== then) {
        yield violation("G2 a kept step follows an outcome that has changed", entry, `${entry.op} after ${op}`);
      }
    }
  }
}

export function* caughtFailures(history) {
  for (const acted of history.all("returned").filter(({ op }) => /^catch\d+\/fallback$/.test(op))) {
    const [failed] = history.operation(acted.op).body;
    if (failed.kind === "approach") continue;
    for (const entry of history.all("returned").filter(({ op, index }) => op === failed.id && index > acted.index)) {
      const lineage = history.lineage(entry.task);
      const retries = lineage.slice(0, lineage.indexOf(acted.task)).map((id) => history.retryThatMade(id));
      const asks = (retry) =>
        retry?.from && history.mayRepeat(history.operation(failed.id).handler, retry.from, failed.id);
      if (lineage.includes(acted.task) && !retries.some(asks)) {
        yield violation("G2 a failure that the handler had acted on became a success", entry, failed.id);
      }
    }
  }
}

export function* singleLineOfWork(history) {
  const tasks = [...history.tasks.values()];
  for (const task of tasks.filter(({ retry_of }) => retry_of)) {
    const [retry, first] = [history.retryThatMade(task.id), tasks.find(({ retry_of }) => retry_of === task.retry_of)];
    if (isPlainRequest(retry) && first !== task)
      yield violation("G1 a second retry started a second line of work", retry, task.handler);
  }
  for (const retry of history.all("retry").filter(({ created, matches }) => created && matches > 1)) {
    yield violation("G1 an ambiguous retry point was accepted", retry, retry.from);
  }
}

export function* versions(history) {
  const isRecorded = (effect) => history.all("returned").some(({ value }) => value === effect.value);
  for (const effect of history.all("effect").filter(isRecorded)) {
    const older = history.all("begun").find((line) => {
      const lineage = history.lineage(line.task);
      const place = lineage.indexOf(effect.task);
      const hasRecord = place >= 0 && !lineage.slice(0, place).some((id) => history.retryThatMade(id)?.from);
      return line.index > effect.index && line.version < effect.version && hasRecord;
    });
    if (older) yield violation("G9 an older version got a task that a newer one had continued", older, effect.op);
  }
}
