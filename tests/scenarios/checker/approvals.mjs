// G20: an approval covers what the person saw. An effect that follows an answered question comes from a run in which the
// prompt, and the text and results before the question, are those that the person had in front of them.

import { isDeepStrictEqual } from "node:util";
import { enclosing, hasDefault, idIn, nameOf, QUESTIONS } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

const WITH_RESULT = ["step", "group", "call", "map"];

/** The "sent" entry that gave a question the value in the line `returned`. There is none if the question got its default. */
function answerBehind(history, question, returned) {
  const lineage = history.lineage(returned.task);
  // The default of an approval looks like an answer that an earlier task had got.
  const askers = question.kind === "approve" && hasDefault(question) ? [returned.task] : lineage;
  const isAnswer = ({ ok, op, to, value }) =>
    ok && idIn(op) === question.id && askers.includes(to[0]) && value === returned.value;
  return history.all("sent").findLast((sent) => sent.index < returned.index && isAnswer(sent));
}

/** What a run had returned when it began one of these operations. */
function returnedBefore(lines, ids) {
  const begun = lines.findLast(({ type, op }) => type === "begun" && ids.includes(op));
  return lines.filter(({ type, index }) => type === "returned" && index < begun?.index);
}

/** What had been returned before a question, in the last run that asked the question before its answer. */
function shownBefore(history, question, answer) {
  const isAsking = ({ task, op, index }) => task === answer.to[0] && op === question.id && index < answer.index;
  const asking = history.all("begun").findLast(isAsking);
  return asking ? returnedBefore(history.runBefore(asking.task, { index: asking.index + 1 }), [question.id]) : [];
}

function* differences(history, question, effect) {
  const lineage = history.lineageKeeping(effect.task, question);
  const isOutcome = ({ task, op, index }) => lineage.includes(task) && op === question.id && index < effect.index;
  const returned = history.all("returned").findLast(isOutcome);
  const answer = returned && answerBehind(history, question, returned);
  if (!answer) return;

  // A replay does not enter a finished step, so the step stands for the questions inside it.
  const steps = enclosing(question).filter(({ kind }) => kind === "group");
  const lines = history.runBefore(effect.task, effect);
  const passed = [question, ...steps].find(({ id }) => lines.some(({ type, op }) => type === "returned" && op === id));
  if (!passed) return;
  if (passed === question && nameOf(question, effect.release) !== answer.op) yield ["another question", question.id];

  const shown = shownBefore(history, question, answer);
  for (const { op, value } of returnedBefore(lines, [passed.id])) {
    const kind = history.kindOf(op);
    if (kind === "write" && value && answer.seen?.split(" ").includes(value) === false) yield ["other text", op];
    const earlier = WITH_RESULT.includes(kind) && shown.find((line) => line.op === op);
    if (earlier && !isDeepStrictEqual(earlier.value, value)) yield ["another result", op];
  }
}

export function* approvals(history) {
  const questions = history.operations.filter(({ kind }) => QUESTIONS.includes(kind));
  for (const effect of history.all("effect")) {
    for (const question of questions.filter(({ handler }) => handler === history.operation(effect.op).handler)) {
      for (const [what, op] of differences(history, question, effect))
        yield violation(`G20 an effect followed ${what} than the person saw`, effect, `${effect.op} after ${op}`);
    }
  }
}
