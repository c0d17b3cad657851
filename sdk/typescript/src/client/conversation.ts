// A conversation, as its caller sees it.

import { type Api, pathOf } from "./api.js";
import { NotFound } from "./errors.js";
import { type History, historyOf } from "./history.js";
import { asMessage } from "./inputs.js";
import { OWN_OPTIONS, TURN_OPTIONS, type TurnOptions, warnOfUnknown } from "./options.js";
import type { Accepted, Parsed, Schema } from "./schema.js";
import { submission } from "./submission.js";
import { TaskHandle } from "./task-handle.js";
import { resolve, type TaskType } from "./task-type.js";
import { isFields, type Turn } from "./values.js";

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

  /** Adds a turn: a text, `{parts}` or a typed input. Without a target it goes where the last one went. */
  send<In extends Schema, Out extends Schema>(
    input: Accepted<In>,
    options: TurnOptions & { target: TaskType<In, Out> },
  ): Promise<TaskHandle<Parsed<Out>>>;
  send(message: unknown, options?: TurnOptions & { target?: string }): Promise<TaskHandle>;
  async send(
    message: unknown,
    { target, ...options }: TurnOptions & { target?: string | TaskType } = {},
  ): Promise<TaskHandle> {
    return this.addTurn(message, target, options);
  }

  /** @internal */
  async addTurn(message: unknown, target: string | TaskType | undefined, options: TurnOptions): Promise<TaskHandle> {
    warnOfUnknown("a turn", options, TURN_OPTIONS, OWN_OPTIONS);
    const [name, type] = resolve(target);
    if (type) message = asMessage(message);
    else if (isFields(message) && Object.keys(message).join() === "text") message = message.text;
    const turn = await this.#api.request<Turn>("POST", this.#path("/turns"), submission(name, { ...options, message }));
    return TaskHandle.submitted(this.#api, turn, options, type);
  }

  /** All turns, oldest first; none before the first was sent. */
  async turns(): Promise<Turn[]> {
    try {
      return await this.#api.turns(this.#path("/turns"));
    } catch (error) {
      if (error instanceof NotFound && error.code === "not_found") return [];
      throw error;
    }
  }

  async history(): Promise<History> {
    return historyOf(await this.turns());
  }

  /** Cancels the open turns; with `descendants`, also all that its turns have left running. */
  async stop({ descendants }: { descendants?: boolean } = {}): Promise<void> {
    await this.#api.request("POST", this.#path("/stop"), { descendants });
  }

  async delete(): Promise<void> {
    await this.#api.request("DELETE", this.#path(""));
  }

  #path(rest: string): string {
    return pathOf("conversations", this.name) + rest + this.#query;
  }
}
