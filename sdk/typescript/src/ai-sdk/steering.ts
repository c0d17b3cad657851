// Passes steering messages, which users send while a task is running, to the model.
//
// The messages are written as the output of a step. They therefore count as read exactly when that step is stored, and
// a replay passes them to the same request. The server starts a new turn for any message that no step has written.

import type { ModelMessage } from "ai";
import type { Attempt } from "../worker/attempt/attempt.js";
import { readSteering } from "../worker/operations/waits.js";
import type { AgentRun } from "./run.js";

export class Steering {
  readonly #run: AgentRun;
  /** The steering messages of the AI SDK's current call, each with the number of response messages before it. */
  readonly #taken: { index: number; message: ModelMessage }[] = [];

  constructor(run: AgentRun) {
    this.#run = run;
  }

  /** Returns the new messages as one message from the user, which follows `responses`. */
  async take(responses: ModelMessage[]): Promise<ModelMessage | undefined> {
    const content = await this.#run.step({ name: "steering" }, () => takeUnread(this.#run.attempt));
    if (!content) return undefined;
    this.#taken.push({ index: responses.length, message: { role: "user", content } });
    return { role: "user", content };
  }

  /**
   * Ends a call of the AI SDK, and returns its response messages with the steering messages inserted where they
   * arrived.
   */
  mergeInto(responses: ModelMessage[]): ModelMessage[] {
    const merged = [...responses];
    for (const { index, message } of this.#taken.splice(0).reverse()) merged.splice(index, 0, message);
    return merged;
  }
}

async function takeUnread(attempt: Attempt): Promise<string> {
  // If a deployment has just enabled steering, the next request may be replayed from its record, and no model would see
  // the messages.
  if (attempt.scope().path.some((scope) => scope.isReplaying)) return "";
  const unread = (await readSteering(attempt)).filter(({ id }) => !attempt.messageIds.has(id));
  for (const { id } of unread) attempt.messageIds.add(id);
  for (const { id, content } of unread) await attempt.write({ type: "message", id, text: content });
  // Providers reject a blank message.
  return unread.flatMap(({ content }) => (content.trim() ? content : [])).join("\n\n");
}
