// Runs a hosted agent's method for a client or for another agent.
//
// The arguments arrive from the server as JSON. If JSON cannot represent them, they also arrive as a serialized
// structured clone, in the `clone` field. The method's result goes back through a `Reply`.

import { warnOnce } from "../client/warn-once.js";
import { fromClone, wrapResult } from "./call-values.js";
import { callableOptions, requireMethod } from "./callable.js";
import type { EventContext } from "./context.js";
import type { Frame } from "./frames.js";
import type { Reply } from "./reply.js";

/**
 * Lets an agent method stream its result in chunks. The methods `send`, `end` and `error` return `false` if the stream
 * has ended or the caller has disconnected.
 */
export class StreamingResponse<Chunk = unknown> {
  readonly #reply: Reply;
  readonly #method: string;
  readonly #onEnd: () => void;
  #hasChunks = false;

  /** @internal */
  constructor(reply: Reply, method: string, onEnd: () => void) {
    this.#reply = reply;
    this.#method = method;
    this.#onEnd = onEnd;
  }

  get isClosed(): boolean {
    return !this.#reply.isOpen;
  }

  /** Sends a chunk to the client. A caller that uses a stub receives only the final value. */
  send(chunk: Chunk): boolean {
    this.#hasChunks = true;
    this.#reply.partValue(chunk);
    return !this.isClosed;
  }

  /** Ends the stream, optionally with a final value. */
  end(final?: unknown): boolean {
    if (this.isClosed) return false;
    if (this.#hasChunks && final === undefined && this.#reply.client === undefined) {
      warnOnce(
        `${this.#method}() was called through a stub, which receives no chunks, so the caller got nothing. Pass the ` +
          "result to stream.end()",
      );
    }

    this.#reply.doneValue(final);
    this.#onEnd();
    return true;
  }

  /** Ends the stream with an error. */
  error(message: string): boolean {
    if (this.isClosed) return false;
    this.#reply.fail(message);
    this.#onEnd();
    return true;
  }
}

export async function handleCall(
  { c: connectionNumber, method: name, args: jsonArgs, clone }: Frame<"call">,
  reply: Reply,
  scope: EventContext,
): Promise<void> {
  const { agent } = scope.instance;
  const method = requireMethod(agent, name);
  const options = callableOptions(method);
  scope.forClient = connectionNumber !== undefined;
  if (scope.forClient && !(options && scope.connection)) throw new Error(`Method ${name} is not callable`);

  try {
    const args = clone ? (fromClone(clone) as unknown[]) : jsonArgs;
    if (!options?.streaming) {
      const result = await method.apply(agent, args);
      // A caller that can read structured clones always sends the `clone` field, even if only as an empty string. Other
      // callers get the result as plain JSON.
      return reply.doneValue(clone === undefined ? result : await wrapResult(result));
    }

    const ended = Promise.withResolvers<void>();
    await method.call(agent, new StreamingResponse(reply, name, ended.resolve), ...args);
    if (!reply.isOpen) return;

    // The method has returned without ending the stream, so a callback may still be writing to it. Wait for the end.
    reply.signal.addEventListener("abort", () => ended.resolve());
    await ended.promise;
  } catch (error) {
    scope.instance.log(error);
    throw error;
  }
}
