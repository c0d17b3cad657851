// The client's handle for a conversation.

import { type Api, pathOf } from "../http/api.js";
import { Attachments, type HistoryFiles } from "../history/attachments.js";
import { NotFound } from "../errors.js";
import { type History, historyOf } from "../history/history.js";
import { checkOptionNames } from "../option-names.js";
import { TURN_OPTIONS, type TurnOptions } from "./options.js";
import type { Accepted, Parsed, Schema } from "../typed/schema.js";
import { turnRequest } from "./submission.js";
import { withProviderId } from "./targets.js";
import { TaskHandle } from "./task-handle.js";
import { splitTarget, type TaskType } from "../typed/task-type.js";
import { Transfers } from "../files/transfers.js";
import type { Turn } from "../values.js";

/** A named chat, returned by `Client.conversation`. Each message starts a task, which is called a turn. */
export class Conversation {
  readonly name: string;
  readonly #api: Api;
  readonly #query: string;

  /** @internal */
  constructor(api: Api, name: string, user: string | undefined) {
    this.name = name;
    this.#api = api;
    this.#query = user === undefined ? "" : `?external_client=${encodeURIComponent(user)}`;
  }

  /**
   * Sends a message as a new turn, and returns the handle of that turn's task.
   *
   * The message that you pass to `conversation.send` can be a string or an object with a `parts` list. If the `target`
   * option is a `TaskType`, the message must instead match that type's input schema. If you omit `target`, the message
   * goes to the same capability or agent as the previous turn.
   */
  send<In extends Schema, Out extends Schema>(
    input: Accepted<In>,
    options: TurnOptions & { target: TaskType<In, Out> },
  ): Promise<TaskHandle<Parsed<Out>>>;
  send(message: unknown, options?: TurnOptions & { target?: string }): Promise<TaskHandle>;
  async send(
    message: unknown,
    { target, ...options }: TurnOptions & { target?: string | TaskType } = {},
  ): Promise<TaskHandle> {
    checkOptionNames("a turn", options, [...TURN_OPTIONS, "target"]);
    return this.addTurn(message, target, options);
  }

  /**
   * Adds a turn whose message is hidden from the end user, who sees only the answer. The turn starts after all
   * unfinished turns have ended.
   */
  instruct<In extends Schema, Out extends Schema>(
    input: Accepted<In>,
    options: TurnOptions & { target: TaskType<In, Out> },
  ): Promise<TaskHandle<Parsed<Out>>>;
  instruct(instruction: unknown, options?: TurnOptions & { target?: string }): Promise<TaskHandle>;
  async instruct(
    instruction: unknown,
    { target, ...options }: TurnOptions & { target?: string | TaskType } = {},
  ): Promise<TaskHandle> {
    checkOptionNames("a turn", options, [...TURN_OPTIONS, "target"]);
    return this.addTurn(instruction, target, options, "instruction");
  }

  /** @internal */
  async addTurn(
    message: unknown,
    target: string | TaskType | undefined,
    options: TurnOptions,
    field: "message" | "instruction" = "message",
  ): Promise<TaskHandle> {
    const request = await withProviderId(this.#api, turnRequest(field, message, target, options));
    const turn = await this.#api.request<Turn>("POST", this.#path("/turns"), request);
    return TaskHandle.submitted(this.#api, turn, options, splitTarget(target)[1]);
  }

  /** Returns all turns, oldest first. The list is empty if no message has been sent yet. */
  turns(): Promise<Turn[]> {
    return this.#turns(this.#path("/turns"));
  }

  async #turns(path: string): Promise<Turn[]> {
    try {
      return await this.#api.turns(path);
    } catch (error) {
      if (error instanceof NotFound && error.code === "not_found") return [];
      throw error;
    }
  }

  /**
   * Returns the messages that the end user can see. Hidden messages, such as those sent with `instruct`, are omitted.
   * The answers to hidden messages are included.
   */
  async history(options: HistoryFiles = {}): Promise<History> {
    checkOptionNames("history()", options, ["files"]);
    const attachments = new Attachments(new Transfers(this.#api), options);
    const query = new URLSearchParams(attachments.query).toString();
    const turns = await this.#turns(`${this.#path("/turns")}${this.#query ? "&" : "?"}${query}`);
    const visibleTurns = turns.map((turn) => (turn.is_instruction ? { ...turn, message: null } : turn));
    return historyOf(await attachments.loadTurns(visibleTurns));
  }

  /** Sets the title of the conversation. A title can have at most 200 characters. */
  async rename(title: string): Promise<void> {
    await this.#api.request("PATCH", this.#path(""), { title });
  }

  /**
   * Cancels all unfinished turns. Pass `descendants: true` to also cancel all background tasks in the conversation. A
   * background task is then cancelled even if the turn that started it has ended.
   */
  async stop(options: { descendants?: boolean } = {}): Promise<void> {
    checkOptionNames("stop()", options, ["descendants"]);
    const { descendants } = options;
    await this.#api.request("POST", this.#path("/stop"), { descendants });
  }

  /**
   * Stops the conversation, and erases its content. Logs a warning if other owners' agents keep child tasks of the
   * conversation's turns.
   */
  async delete(): Promise<void> {
    const removed = await this.#api.request<{ remaining_with_sellers?: string[] }>("DELETE", this.#path(""));
    if (removed.remaining_with_sellers?.length) {
      console.warn(
        "A conversation was deleted, but other owners' agents keep child tasks that may contain its content. Ask " +
          `their owners to delete those tasks. The agents are: ${removed.remaining_with_sellers.join(", ")}`,
      );
    }
  }

  #path(rest: string): string {
    return pathOf("conversations", this.name) + rest + this.#query;
  }
}
