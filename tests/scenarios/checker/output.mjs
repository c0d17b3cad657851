// G1, G3 and G12 for streams: a completed task shows each word once, also those of the children that it streams, and no
// word of a step that failed.

import { CATCHES, idIn, ROOT } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

const IN_SAME_TASK = ["group", "file", "hold", "all", "race", ...CATCHES];

/** Whether every run that got past `op` has completed `inner`, which is a part of its body. */
function alwaysCompletes(history, op, inner) {
  const results = (id) => history.all("returned").filter((entry) => entry.op === id);
  if (op.kind === "race") return results(op.id).every(({ value }) => value[0] === `${inner.id}/branch`);
  if (op.kind === "catch") return results(`${op.id}/fallback`).length === 0;
  return results(`${op.id}/deal`).every(({ value }) => value);
}

/** The words that an operation can write into its task's stream, in program order. Each is its writer's id. */
function wordsOf(history, op) {
  if (op.kind === "write" || op.writes) return [{ word: op.id, isRequired: true, isOrdered: true }];
  if (!op.stream && !IN_SAME_TASK.includes(op.kind)) return [];
  return op.body.flatMap((inner) =>
    wordsOf(history, inner).map(({ word, isRequired, isOrdered }) => ({
      word,
      isRequired: isRequired && alwaysCompletes(history, op, inner),
      isOrdered: isOrdered && op.kind !== "all" && op.kind !== "race",
    })),
  );
}

export function* streamedText(history) {
  for (const entry of history.all("output")) {
    const { handler = "", isEmptied } = history.tasks.get(entry.task);
    // A conversation can expire as soon as its last turn has ended, which may be before the text was read.
    if (isEmptied && entry.text === "") continue;
    const body = handler === ROOT ? history.scenario.handler : (history.operation(handler)?.body ?? []);
    const expected = body.flatMap((op) => wordsOf(history, op));
    const words = entry.text.split(" ").filter(Boolean).map(idIn);
    const places = words.map((word) => expected.findIndex((one) => one.word === word));
    const ordered = places.filter((place) => expected[place]?.isOrdered);
    const found = (kind) => violation(kind, entry, `${handler}: ${entry.text}`);
    if (new Set(words).size < words.length) yield found("G1 streamed output appeared twice");
    if (expected.some(({ word, isRequired }) => isRequired && !words.includes(word)))
      yield found("G3 streamed output was lost");
    if (places.includes(-1) || ordered.some((place, n) => place < ordered[n - 1]))
      yield found("G3 streamed output is in the wrong place");
  }
}

/** A word with a reference differs between runs, and the last run's counts. */
export function* varyingText(history) {
  for (const entry of history.all("output")) {
    const lineage = history.lineage(entry.task);
    const isBelow = ({ task }) => history.ancestry(task).some((id) => lineage.includes(id));
    const writes = history.all("returned").filter((line) => line.index < entry.index && isBelow(line));
    for (const word of entry.text.split(" ").filter((one) => one.includes("/"))) {
      const last = writes.findLast(({ op }) => op === idIn(word));
      if (last?.value !== word) yield violation("G3 a task's text is not that of its last run", entry, word);
    }
  }
}

export function* partialOutput(history) {
  for (const entry of history.all("output")) {
    for (const word of entry.text.split(" ")) {
      const step = history.operation(word);
      const caught = step?.writes && step.around.findLast(({ kind }) => kind === "catch");
      if (!caught || history.all("returned").some(({ op }) => op === word)) continue;
      // The loser of a race did not fail, and keeps its output.
      if (step.around.some(({ kind }) => kind === "race")) continue;
      yield violation("G12 the partial output of a caught failure stayed", entry, word);
    }
  }
}
