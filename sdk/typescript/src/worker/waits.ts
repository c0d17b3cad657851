// The operations that wait: questions, children, sleeps and steering messages.

import { createHash } from "node:crypto";
import { pathOf } from "../client/api.js";
import { createTask } from "../client/submission.js";
import { asText, type Fields, isFields, type Part, type TaskView, textOf } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import { ChildFailed, Fatal, isAlreadyAnswered } from "./errors.js";
import type { Entry, Scope } from "./replay.js";

/** Leaves room for a suffix within the server's 128. */
const QUESTION_ID_CHARS = 120;
const TIMER_MS_MAX = 2 ** 31 - 1;

function digest(value: unknown): string {
  const sorted = (_: string, item: unknown): unknown => {
    return isFields(item)
      ? Object.fromEntries(
          Object.keys(item)
            .sort()
            .map((name) => [name, item[name]]),
        )
      : item;
  };
  return createHash("sha256")
    .update(JSON.stringify(value ?? null, sorted))
    .digest("hex")
    .slice(0, 24);
}

export function ask(attempt: Attempt, { id, timeoutMs, ...question }: Fields): Promise<unknown> {
  const asked = digest(question);
  const name = asText(id || asked);
  return attempt.operation(`question:${name}`, async (scope, entry) => {
    if (entry && entry.digest !== asked)
      throw new Fatal(`the question '${name}' differs from the one that an earlier attempt asked under this id`);
    const writesCall = question.kind === "approval" && !question.call;
    const call = `approval_${digest([attempt.task.id, scope.key])}`;
    if (writesCall) question.call = call;
    if (!entry) {
      entry = { question: unusedId(attempt, name.slice(0, QUESTION_ID_CHARS)), digest: asked };
      const part = { type: "tool_call", id: call, name: "approval", arguments: asText({ prompt: question.prompt }) };
      await attempt.commit(scope, entry, writesCall ? part : undefined);
    }
    let { answer } = entry;
    if (!answer) {
      answer = await awaitAnswer(
        attempt,
        scope,
        entry,
        { ...question, id: entry.question, ends_step: false },
        timeoutMs,
      );
      const part = { type: "tool_result", call, ...(answer.value ? { output: "approved" } : { denied: true }) };
      await attempt.commit(scope, { ...entry, answer }, writesCall ? part : undefined);
    }
    if ("error" in answer)
      throw new Fatal(`the question '${name}' was answered with an error: ${asText(answer.error)}`);
    return structuredClone(answer.value);
  });
}

function unusedId({ questionIds }: Attempt, name: string): string {
  let id = name;
  for (let number = 2; questionIds.has(id); number += 1) id = `${name}-${number}`;
  questionIds.add(id);
  return id;
}

async function awaitAnswer(
  attempt: Attempt,
  scope: Scope,
  entry: Entry,
  question: Fields,
  timeoutMs: unknown,
): Promise<Part> {
  try {
    await attempt.send("renew", { questions: [question], expires_ms: timeoutMs });
    await attempt.wait(scope, { question }, `question:${entry.question}`);
  } catch (error) {
    attempt.throwIfEnded();
    if (!isAlreadyAnswered(error)) throw new Fatal((error as Error).message, { cause: error });
  }
  for (;;) {
    const { parts } = await attempt.api.turn(attempt.task.id);
    const answer = parts.find((part) => part.type === "answer" && part.question === entry.question);
    if (answer) return answer;
    // The history ends at the last step, and other output may lie between that and the answer.
    await attempt.commit(scope, entry);
  }
}

const taskPart = ({ id, capability, status }: TaskView): Part => ({
  type: "task",
  id,
  task_id: id,
  name: capability,
  status,
});

export function call(attempt: Attempt, target: string, input: unknown, { id, ...fields }: Fields): Promise<unknown> {
  const { api } = attempt;
  const read = (child: string): Promise<TaskView> => api.request("GET", pathOf("tasks", child));
  return attempt.operation(`call:${asText(id || `${target}:${digest(input)}`)}`, async (scope, entry) => {
    const link = { parent_task_id: attempt.task.id, key: digest(scope.key) };
    let child = await (entry?.child ? read(entry.child) : createTask(api, target, input, { ...fields, ...link }));
    if (!entry) await attempt.commit(scope, { child: child.id }, taskPart(child));
    while (child.status === "pending" || child.status === "in_progress") {
      await attempt.wait(scope, { child: child.id }, `child:${child.id}`);
      child = await read(child.id);
    }
    let text = entry?.text;
    if (text === undefined) {
      // The child keeps its output, but its stream expires.
      text = child.status === "completed" && child.output === null ? textOf((await api.turn(child.id)).parts) : "";
      await attempt.commit(scope, { child: child.id, text }, taskPart(child));
    }
    if (child.status !== "completed") throw new ChildFailed(child.error);
    return text || child.output;
  });
}

export function sleep(attempt: Attempt, ms: number): Promise<void> {
  if (!Number.isFinite(ms)) throw new Fatal("sleep takes a number of milliseconds");
  // A sleep's key leaves out its duration, which is often computed from the clock.
  return attempt.operation("sleep", async (scope, entry) => {
    const until = entry?.until ?? Date.now() + Math.max(0, Math.round(ms));
    if (!entry) await attempt.commit(scope, { until });
    while (Date.now() < until) {
      const timer = setTimeout(() => attempt.announce(scope.key), Math.min(until - Date.now(), TIMER_MS_MAX));
      await attempt.wait(scope, { until }, scope.key).finally(() => clearTimeout(timer));
    }
  });
}

export async function* messages(attempt: Attempt, waits: boolean): AsyncGenerator<string, void> {
  const scope = attempt.scope();
  const { entries } = attempt.replay;
  const prefix = scope.nextKey("messages");
  for (let number = 1; ; number += 1) {
    const key = `${prefix}/${number}`;
    while (!entries[key]) {
      if (scope.isReplaying && !waits) return;
      const path = `${pathOf("tasks", attempt.task.id)}/messages?steering=true`;
      const steering = await attempt.api.request<{ id: string; content: string }[]>("GET", path);
      const taken = new Set(Object.values(entries).map(({ message }) => message));
      const next = steering.find(({ id }) => !taken.has(id));
      if (next) attempt.takeMessage(key, next.id, next.content);
      else if (waits) await attempt.until(() => attempt.news.delete("messages"));
      else return;
    }
    yield asText(entries[key].value);
  }
}
