// The conversation that an assistant-ui page shows. It provides the page's AG-UI agent, and makes the requests that
// assistant-ui does not make itself.
//
// For example, assistant-ui only closes its connection when the user presses stop, so this module tells the server to
// stop the answer. It also loads the history, and tells the server when the user switches to another branch of the
// conversation. A "run" is AG-UI's term for one request with its stream of events.

import { HttpAgent } from "@ag-ui/client";
import type { AgUiAssistantRuntime } from "@assistant-ui/react-ag-ui";
import { ClientTools } from "../ag-ui/client-tools.js";
import { requestConversation, asResponse, eventsOf, openRun, type RunEvent, type RunInput } from "../ag-ui/endpoint.js";
import { backOff, pathOf } from "../client/http/api.js";
import { Unavailable } from "../client/errors.js";
import { randomKey } from "../client/values.js";
import { asError } from "../react/live.js";
import { answerIgnored, type PendingRequest } from "../react/responses.js";
import { withRetries, type UserClient } from "../react/user-client.js";
import { Branches } from "./branches.js";
import { DataParts } from "./data-parts.js";
import { OpenCalls, questionsOfRun } from "./open-calls.js";

/**
 * How many times in a row a broken connection is retried before the error is thrown. The count starts again if a
 * connection lasts longer than `STEADY_MS`. Without a limit, an unreadable stream would be retried forever.
 */
const DISCONNECTS_MAX = 5;
const STEADY_MS = 10_000;

/** The mounted page that shows a thread. */
export interface Page {
  runtime: AgUiAssistantRuntime;
  setLoading: (isLoading: boolean) => void;
  report: (error: Error) => void;
}

export class Thread {
  readonly agent: HttpAgent;
  readonly #client: UserClient;
  readonly #target: string;
  readonly #id: string;
  readonly #dataParts = new DataParts();
  readonly #clientTools: ClientTools;
  #page: Page | undefined;
  #unsubscribe: (() => void) | undefined;
  /**
   * The promise of the latest request that changes the conversation. Each such request waits for the previous one. A
   * stop request therefore always arrives after the run that it should stop, and before the next run.
   */
  #lastRequest: Promise<unknown> = Promise.resolve();
  #disconnects = 0;

  constructor(client: UserClient, target: string, id: string) {
    this.#client = client;
    this.#target = target;
    this.#id = id;
    this.#clientTools = new ClientTools(client, target, id, randomKey());
    this.agent = new HttpAgent({ url: client.url, threadId: id, fetch: (_, init) => this.#fetch(init) });
  }

  open(page: Page): void {
    this.#page = page;
    const { thread } = page.runtime;
    // The thread must not change while it notifies its subscribers.
    const restore = (): void => void (this.#page === page && this.#dataParts.restore(thread));
    this.#unsubscribe = thread.subscribe(() => queueMicrotask(restore));
    void this.#load(page);
  }

  /** Stops showing the thread. The running turn continues on the server. */
  leave(): void {
    this.#page = undefined;
    this.#unsubscribe?.();
    this.agent.abortRun();
    this.#clientTools.release();
  }

  /**
   * Stops the running turn on the server if the user pressed stop. assistant-ui also reports a cancellation when it
   * leaves the thread or starts another run. In those two cases, this method does nothing.
   */
  cancelled(): void {
    queueMicrotask(() => {
      const page = this.#page;
      if (!page || !this.agent.abortController.signal.aborted) return;
      const stop = (): Promise<unknown> => requestConversation(this.#client, this.#id, "POST", "/stop");
      this.#enqueue(stop).catch((error: unknown) => page.report(asError(error)));
    });
  }

  /** Loads the history and follows the running turn, by starting a run without messages. */
  async #load(page: Page): Promise<void> {
    page.setLoading(true);
    // Clear the page first, because its messages may belong to another user and the request may fail.
    page.runtime.thread.reset();
    try {
      const conversation = await requestConversation<{ head_task_id: string | null }>(this.#client, this.#id, "GET");
      if (this.#page !== page) return;
      page.runtime.thread.reset();
      if (conversation?.head_task_id) page.runtime.thread.resumeRun({ parentId: null });
    } catch (error) {
      if (this.#page === page) page.report(asError(error));
    } finally {
      if (this.#page === page) page.setLoading(false);
    }
  }

  async #fetch({ body, signal }: RequestInit): Promise<Response> {
    const input = JSON.parse(body as string) as RunInput;
    const thread = this.#page?.runtime.thread;
    const branches = new Branches(input.messages, thread?.export().messages ?? []);
    const regenerated = input.resume ? undefined : branches.regeneratedTurn();
    // Muster can only regenerate a whole answer, so replace this run with one that starts at the user's message.
    if (regenerated !== undefined) thread?.startRun({ parentId: regenerated });
    signal?.throwIfAborted();

    // If the user continues an older branch, make that branch current on the server before the run starts.
    const head = branches.olderHead();
    const request = await this.#enqueue(async () => {
      const options = { method: "PATCH", body: { head_task_id: head } };
      if (head) await withRetries(() => this.#client.json(pathOf("conversations", this.#id), options));
      return openRun(this.#client, this.#target, { ...input, messages: branches.withOriginalIds() });
    });

    return asResponse(this.#follow(request, signal as AbortSignal));
  }

  /**
   * Yields the run's events. If the connection breaks, the whole thread is reloaded. Simply reconnecting would show the
   * text twice, because assistant-ui would append the repeated text to what it has. The thread is also reloaded
   * if another page has run the client-side tools.
   */
  async *#follow(request: PendingRequest, signal: AbortSignal): AsyncGenerator<RunEvent, void> {
    const opened = performance.now();
    const openCalls = new OpenCalls();
    try {
      for await (const event of eventsOf(request, signal)) {
        this.#dataParts.read(event);
        if (event.type === "CUSTOM" && event.name === "answer_ignored") this.#page?.report(answerIgnored());
        if (!(await this.#mayDeliver(event, openCalls, signal))) return this.#reload(signal);
        yield event;
      }
      this.#disconnects = 0;
    } catch (error) {
      this.#disconnects = performance.now() - opened > STEADY_MS ? 1 : this.#disconnects + 1;
      if (!(error instanceof Unavailable) || this.#disconnects > DISCONNECTS_MAX) throw error;
      await backOff(this.#disconnects);
      await requestConversation(this.#client, this.#id, "GET");
      this.#reload(signal);
    }
  }

  /**
   * Holds back an event that would make assistant-ui run tools. One claim covers all of them, because assistant-ui
   * sends their results together. A tool without `execute` needs no claim, so that the user can answer it on any page.
   */
  async #mayDeliver(event: RunEvent, openCalls: OpenCalls, signal: AbortSignal): Promise<boolean> {
    const canExecute = (name: string): unknown => this.#page?.runtime.thread.getModelContext().tools?.[name]?.execute;
    const start = openCalls.read(event).find(({ toolCallName }) => canExecute(toolCallName));
    if (!start) return true;

    const call = await this.#clientTools.find(start.toolCallId, start.parentMessageId);
    return !call || this.#clientTools.claim(call, questionsOfRun(event, start.toolCallId, call), signal);
  }

  /** Replaces the run that has this signal with one that loads the thread. */
  #reload(signal: AbortSignal): void {
    signal.throwIfAborted();
    this.#page?.runtime.thread.reset();
    this.#page?.runtime.thread.resumeRun({ parentId: null });
    signal.throwIfAborted();
  }

  #enqueue<Result>(request: () => Promise<Result>): Promise<Result> {
    const result = this.#lastRequest.then(request);
    this.#lastRequest = result.catch(() => undefined);
    return result;
  }
}
