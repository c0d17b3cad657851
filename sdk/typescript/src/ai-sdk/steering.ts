// Passes steering messages, which users send while a task is running, to the model.
//
// A step writes the unread messages to the task's stream, and returns them as its result. The messages count as read
// once that result is stored. A replay gets the same result, so it adds the messages to the same model request as
// before. If the task ends while a message is still unread, the server starts a new turn of the conversation for that
// message.

import type { ModelMessage } from "ai";
import type { Attempt } from "../worker/attempt/attempt.js";
import { readSteering } from "../worker/operations/waits.js";
import type { AgentRun } from "./run.js";

type Check = (text: string) => unknown;

export class Steering {
  readonly #run: AgentRun;
  readonly #check: Check | undefined;
  /** The steering messages of the AI SDK's current call, each with the number of response messages before it. */
  readonly #taken: { index: number; message: ModelMessage }[] = [];

  constructor(run: AgentRun, option: true | Check) {
    this.#run = run;
    this.#check = option === true ? undefined : option;
    run.attempt.hasSteeredAgent = true;
    if (this.#check) run.attempt.hasSteeringCheck = true;
  }

  /** Returns the new messages as one message from the user, which follows `responses`. */
  async take(responses: ModelMessage[]): Promise<ModelMessage | undefined> {
    const content = await this.#run.step({ name: "steering" }, () => takeUnread(this.#run.attempt, this.#check));
    if (!content) return undefined;
    this.#taken.push({ index: responses.length, message: { role: "user", content } });
    return { role: "user", content };
  }

  /**
   * Ends a call of the AI SDK, and returns the call's response messages. Each steering message is inserted among them
   * at the point where the model received it.
   */
  mergeInto(responses: ModelMessage[]): ModelMessage[] {
    const merged = [...responses];
    for (const { index, message } of this.#taken.splice(0).reverse()) merged.splice(index, 0, message);
    return merged;
  }
}

async function takeUnread(attempt: Attempt, check: Check | undefined): Promise<string> {
  // `attempt.messageIds` holds the ids of the messages that the task has already read.
  const unread = (await readSteering(attempt)).filter(({ id }) => !attempt.messageIds.has(id));
  for (const { id } of unread) attempt.messageIds.add(id);
  // A message that the check refuses stays unread.
  for (const { content } of unread) await check?.(content);
  for (const { id, content } of unread) await attempt.write({ type: "message", id, text: content });
  // Providers reject a blank message.
  return unread.flatMap(({ content }) => (content.trim() ? content : [])).join("\n\n");
}
