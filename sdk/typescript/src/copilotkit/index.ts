// `muster-agents/copilotkit`: lets CopilotKit's runtime run, load and stop threads on Muster instead of in its own
// memory.
//
// Each CopilotKit thread is stored as a Muster conversation. Threads therefore survive a restart of the runtime, and
// any process can serve them.

import { type AbstractAgent, type BaseEvent, HttpAgent, type RunAgentInput } from "@ag-ui/client";
import { Observable } from "rxjs";
import { requestConversation, asResponse, NOT_RUN_HERE, type RunInput } from "../ag-ui/endpoint.js";
import { InvalidRequest, Unauthorized } from "../client/errors.js";
import { findUrl } from "../client/http/settings.js";
import { randomKey, type Turn } from "../client/values.js";
import { checkOptionNames } from "../client/option-names.js";
import { UserClient } from "../react/user-client.js";
import { runWithReconnects } from "./reconnect.js";

const ENDED = ["completed", "failed", "cancelled"];

/** The options of `musterAgents`. */
export interface MusterAgentsOptions {
  /** The URL of the Muster server. The default is `MUSTER_URL` from the environment or from `./.env`. */
  url?: string | undefined;
  /** Maps each CopilotKit agent id to a Muster capability name or agent id. */
  targets: Record<string, string>;
  /**
   * Returns an end-user token. The `user` argument is the user id from the `identifyUser` function that you passed to
   * `CopilotRuntime`.
   */
  token: (user: string) => string | Promise<string>;
}

/** Identifies a thread and the end user who owns it. */
export interface ThreadRequest {
  threadId: string;
  ownerId?: string | undefined;
}

/** An implementation of CopilotKit's `AgentRunner`. The runner is stateless, so any process can serve any request. */
class MusterRunner {
  readonly #url: string;
  readonly #targets: Map<string, string>;
  readonly #token: MusterAgentsOptions["token"];

  /** @hidden */
  constructor({ url, targets, token }: MusterAgentsOptions) {
    this.#url = findUrl(url);
    this.#targets = new Map(Object.entries(targets));
    this.#token = token;
  }

  /**
   * Always returns true, because Muster enforces access itself. An end user cannot reach another user's thread, even
   * with the thread's id.
   */
  isThreadAccessible(): boolean {
    return true;
  }

  /**
   * Runs the CopilotKit agent in `options.agent`, together with any middleware that CopilotKit has added to that agent.
   */
  run({
    agent,
    input,
    ownerId,
  }: ThreadRequest & { agent: AbstractAgent; input: RunAgentInput }): Observable<BaseEvent> {
    const target = this.#target(agent.agentId);
    const client = this.#client(ownerId);
    (agent as HttpAgent).fetch = (_, { body, signal }) => {
      const sent = JSON.parse(body as string) as RunInput;
      sent.messages = sent.messages.filter(({ role, content }) => role !== "tool" || content !== NOT_RUN_HERE);
      return Promise.resolve(asResponse(runWithReconnects(client, target, sent, signal as AbortSignal)));
    };

    return new Observable((subscriber) => {
      agent.runAgent(input, { onEvent: ({ event }) => subscriber.next(event) }).then(
        () => subscriber.complete(),
        (error: unknown) => subscriber.error(error),
      );
      return () => agent.abortRun();
    });
  }

  /** Emits the history of the thread, and then streams the running turn if there is one. */
  connect({ threadId, agentId, ownerId }: ThreadRequest & { agentId?: string | undefined }): Observable<BaseEvent> {
    const target = this.#target(agentId);
    const client = this.#client(ownerId);
    return new Observable((subscriber) => {
      const connection = new AbortController();
      const follow = async (): Promise<void> => {
        const input = { threadId, runId: randomKey(), messages: [] };
        for await (const event of runWithReconnects(client, target, input, connection.signal)) subscriber.next(event);
      };
      follow().then(
        () => subscriber.complete(),
        (error: unknown) => connection.signal.aborted || subscriber.error(error),
      );
      return () => connection.abort();
    });
  }

  /** Returns whether the thread has an unfinished turn. */
  async isRunning({ threadId, ownerId }: ThreadRequest): Promise<boolean> {
    const [newest] =
      (await requestConversation<Turn[]>(this.#client(ownerId), threadId, "GET", "/turns?limit=1")) ?? [];
    return newest !== undefined && !ENDED.includes(newest.status);
  }

  /** Cancels the unfinished turns of the thread. The run stops in every browser that shows the thread. */
  async stop({ threadId, ownerId }: ThreadRequest): Promise<boolean> {
    return (await requestConversation(this.#client(ownerId), threadId, "POST", "/stop")) !== undefined;
  }

  #target(agentId = "default"): string {
    const target = this.#targets.get(agentId);
    if (target === undefined) {
      throw new InvalidRequest(
        `CopilotKit requested an unknown agent. Add the agent "${agentId}" to \`targets\`.`,
        "unknown_agent",
      );
    }
    return target;
  }

  /**
   * Returns a client that uses the end user's token. The backend's key is not used, because it would let a page answer
   * questions that are meant for the application's staff.
   */
  #client(user: string | undefined): UserClient {
    if (!user) {
      throw new Unauthorized(
        "Pass `identifyUser` to CopilotRuntime, because every thread must belong to an end user.",
        "unauthenticated",
      );
    }
    return new UserClient({ url: this.#url, token: () => this.#token(user) });
  }
}

export type { MusterRunner };

/**
 * Returns the `agents` and `runner` options for a `CopilotRuntime`. You must also pass `identifyUser` to the runtime.
 * Without it, every request for a thread fails.
 */
export function musterAgents(options: MusterAgentsOptions): {
  agents: Record<string, HttpAgent>;
  runner: MusterRunner;
} {
  checkOptionNames("musterAgents()", options, ["url", "targets", "token"]);
  const url = findUrl(options.url);
  const agents = Object.entries(options.targets).map(([id, target]): [string, HttpAgent] => [
    id,
    new HttpAgent({ url: `${url}/ag-ui/${encodeURIComponent(target)}` }),
  ]);
  return { agents: Object.fromEntries(agents), runner: new MusterRunner(options) };
}
