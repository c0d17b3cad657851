// Implements `task.ask` and `task.approve`, which send a question to the task's client. A replay gets the recorded
// answer.
//
// The question's id is recorded before the question is sent. If the task leaves the worker while it waits, the next
// attempt waits for the same question instead of asking a new one.

import { MusterError } from "../../client/errors.js";
import { asText, type Fields, type Part } from "../../client/values.js";
import { oldQuestionDigests, oldQuestionName } from "../../old-records/questions.js";
import type { Attempt } from "../attempt/attempt.js";
import { recordRejection } from "../attempt/rejections.js";
import { digest } from "../replay/digests.js";
import { checkedDepth, checkedJson, decodeResult, encodeResult } from "../replay/encoding.js";
import { Interrupted, libraryFatal, ReplayDiverged } from "../errors.js";
import { FORMAT, isFinished, type StepRecord } from "../replay/records.js";
import { orderOutcome, orderTimer } from "./race-waits.js";
import type { Scope } from "../replay/scope.js";

/** The server allows 128 characters in a question id. This limit leaves space for a numeric suffix. */
const QUESTION_ID_CHARS = 120;

/** Sends a question to the server. */
export type SendQuestion = (question: Fields) => Promise<void>;

/**
 * Asks a question and returns the answer's value. A framework integration passes its own `send`, and gets the complete
 * answer part, including its `reason` or `error`.
 */
export async function ask(
  attempt: Attempt,
  { id, timeoutMs, ...question }: Fields,
  send?: SendQuestion,
): Promise<unknown> {
  const sendAlone: SendQuestion = (singleQuestion) =>
    attempt.send("renew", { questions: [singleQuestion], expires_ms: timeoutMs });
  // "customer" and "owner" reach the same people, so a parked task may change from one to the other.
  const recorded = question.to === "customer" ? { ...question, to: "owner" } : question;
  // Another default can change neither an answer that was given, nor a question that is open.
  const questionDigest = digest({ ...recorded, default: undefined });
  const { records } = attempt.replay;
  const name = asText(id || (oldQuestionName(records, attempt.scope().key, recorded) ?? questionDigest));
  const kind = question.kind === "approval" ? "approval" : "question";

  return attempt.operation(
    { kind, name: `question:${name}`, label: asText(id || kind), digest: questionDigest },
    async (scope, record) => {
      const oldDigests = records.formatAt(scope.key) < FORMAT ? oldQuestionDigests(recorded) : [];
      if (record && ![questionDigest, ...oldDigests].includes(record.digest ?? "")) {
        throw new ReplayDiverged(
          `the question '${name}' differs from the question that an earlier attempt asked with the same id. A ` +
            "replay must ask the same question. If the question contains a changing value, such as a model's " +
            "response, compute that value in a step",
        );
      }

      const isUnchecked = !record || record.state?.rejected;
      if (isUnchecked) checkedDepth("a question", checkedJson("a question", { ...question, timeoutMs }));
      if (isUnchecked && Number.isNaN(Number(timeoutMs ?? 0))) {
        throw libraryFatal("`timeoutMs` must be a number of milliseconds");
      }

      if (isFinished(record)) await attempt.replayOutput(scope, record);
      else await runQuestion(attempt, scope, record, name, question, send ?? sendAlone);
      const answer = decodeResult(attempt.replay.records.get(scope.key) ?? {}) as Part;
      if (kind === "approval" && scope.parent) attempt.replay.pathOf(scope.parent).noteApproval(answer.value === true);
      if (send) return answer;
      if ("error" in answer) {
        throw libraryFatal(`the question '${name}' was answered with an error: ${asText(answer.error)}`);
      }
      return answer.value as unknown;
    },
  );
}

async function runQuestion(
  attempt: Attempt,
  scope: Scope,
  record: StepRecord | undefined,
  name: string,
  question: Fields,
  send: SendQuestion,
): Promise<void> {
  // Clients show an approval as a request to allow a tool call. So if the approval names no tool call, write a
  // placeholder call to the stream. End users and buyers read that stream, so a question for staff gets no placeholder.
  const isForStaff = ["owner", "customer", "provider"].includes(question.to as string);
  const writesCall = question.kind === "approval" && !question.call && !isForStaff;
  const call = `approval_${digest([attempt.task.id, scope.key])}${scope.tries > 1 ? `-${scope.tries}` : ""}`;
  const callPart: Part | undefined = writesCall
    ? { type: "tool_call", id: call, name: "approval", arguments: asText({ prompt: question.prompt }) }
    : undefined;

  let id = record?.status === "waiting" ? record.question : undefined;
  if (!id) {
    id = unusedId(attempt, name.slice(0, QUESTION_ID_CHARS));
    await attempt.commitWaiting(scope, { question: id }, callPart);
  } else if (record && callPart) {
    await attempt.resumeWaiting(scope, record, callPart);
  }

  const answer = await awaitAnswer(attempt, scope, id, { ...question, ...(writesCall && { call }) }, send);
  const result: Part = { type: "tool_result", call, ...(answer.value ? { output: "approved" } : { denied: true }) };
  const status = "error" in answer ? "caught" : "completed";
  await attempt.finish(scope, { status, ...encodeResult("an answer", answer) }, writesCall ? result : undefined);
}

function unusedId({ questionIds, lastSuffixes }: Attempt, name: string): string {
  let number = lastSuffixes.get(name) ?? 1;
  const idOf = (): string => (number === 1 ? name : `${name}-${number}`);
  while (questionIds.has(idOf())) number += 1;
  lastSuffixes.set(name, number);
  questionIds.add(idOf());
  return idOf();
}

/**
 * Whether the server rejected a question because it has already been answered. The server reports this as an invalid
 * id. The library generates only valid ids, so that error can have no other cause.
 */
const isAlreadyAnswered = (error: unknown): boolean =>
  error instanceof MusterError && error.details.field === "questions[0].id";

async function awaitAnswer(
  attempt: Attempt,
  scope: Scope,
  id: string,
  question: Fields,
  send: SendQuestion,
): Promise<Part> {
  const { outcomes, task } = attempt;
  const expiry = (task as { expired_questions?: Fields }).expired_questions?.[id];
  if (typeof expiry === "string") {
    await orderTimer(attempt, scope, Date.parse(expiry));
    attempt.throwIfEnded(scope);
    // The question expired before any other branch won the race. Park the task, so that the server notices the expired
    // question and fails the task.
    attempt.parkFor(1);
    throw new Interrupted();
  }

  outcomes.listen(`question:${id}`, () => attempt.wake(scope));
  if (!outcomes.answer(id) && !task.questions?.some((open) => open.id === id)) {
    try {
      await send({ ...question, id, ends_step: false });
    } catch (error) {
      attempt.throwIfEnded(scope);
      if (!isAlreadyAnswered(error)) {
        const rejection = libraryFatal((error as Error).message, { cause: error });
        recordRejection(attempt, scope, rejection);
        throw rejection;
      }

      // The question has already been answered, so fetch the answer. The server finds the answer through the question's
      // record, so save the record first.
      await attempt.save(scope);
      await outcomes.refresh();
    }
  }

  await attempt.wait(scope, { question: id }, () => outcomes.answer(id));
  await orderOutcome(attempt, scope, outcomes.timeOf(`question:${id}`));
  return outcomes.answer(id) as Part;
}
