// Implements `useTask`, which shows the live progress of a task and its descendants. The task's own output is streamed.
// Its descendants are polled in rotation, because a browser allows too few connections to stream them all.

import { useCallback, useMemo } from "react";
import { pathOf } from "../client/http/api.js";
import { InvalidRequest, MusterError, NotFound } from "../client/errors.js";
import { randomKey, type Turn } from "../client/values.js";
import type { Chunk } from "./part-merger.js";
import { useCurrentUser } from "./current-user.js";
import { type LiveStatus, LOADED, LOADING, pause, repeat, type Update, useLive } from "./live.js";
import { Progress, type StreamPage, type TaskProgress } from "./progress.js";
import { interrupted } from "./responses.js";
import { withRetries, type UserClient } from "./user-client.js";

const ROUND_MS = 1_000;
/** Descendant tasks are polled in rounds. This is the maximum number of tasks that one round reads. */
const ROUND_READS_MAX = 10;
/** The minimum time between two renders of a stream. */
const RENDER_MS = 30;
/**
 * How many tasks may be streamed at once. Further tasks are polled, because a browser allows only six HTTP/1.1
 * connections, and a chat with a conversation list already uses three.
 */
const STREAMS_MAX = 2;

let openStreams = 0;

/** The result of `useTask`. */
export interface LiveTask extends LiveStatus {
  /** The progress of the task, or `undefined` while it is loading. */
  task: TaskProgress | undefined;
  /** Answers one of `task.questions`. The promise rejects if the request fails. */
  answer: (question: string, value: unknown) => Promise<void>;
  /** Cancels the task and its unfinished child tasks. The promise rejects if the request fails. */
  cancel: () => Promise<void>;
}

type State = LiveStatus & Pick<LiveTask, "task">;

const streamPath = ({ id, lastSeq, generation }: Progress): string =>
  `${pathOf("tasks", id)}/stream?parts=true&after_seq=${lastSeq}${generation ? `&generation=${generation}` : ""}`;

/** Reads a task and its descendants for `useTask`, and reports each change. */
export class Follower {
  readonly #client: UserClient;
  readonly #root: Progress;
  readonly #signal: AbortSignal;
  readonly #update: Update<State>;
  readonly #statuses = { root: LOADING, descendants: LOADED };
  /** The last round in which each descendant was read. */
  readonly #lastRounds = new Map<Progress, number>();
  #round = 0;
  #isLoaded = false;

  constructor(client: UserClient, id: string, signal: AbortSignal, update: Update<State>) {
    this.#client = client;
    this.#root = new Progress(id);
    this.#signal = signal;
    this.#update = update;
  }

  async run(): Promise<void> {
    const signal = this.#signal;
    await repeat(signal, this.#reporter("root"), () => this.#load());
    await Promise.all([
      repeat(signal, this.#reporter("root"), () => this.#stream()),
      repeat(signal, this.#reporter("descendants"), () => this.#readDescendants()),
    ]);
  }

  #reporter(source: "root" | "descendants"): (status: LiveStatus) => void {
    return (status) => this.#publish(source, status);
  }

  #publish(source: "root" | "descendants", status = LOADED): void {
    this.#statuses[source] = status;
    const { root, descendants } = this.#statuses;
    const shownStatus = root === LOADED ? descendants : root;
    const task = this.#isLoaded ? this.#root.view() : undefined;
    this.#update({ ...shownStatus, task });
  }

  async #read(progress: Progress): Promise<void> {
    let more = true;
    while (more) {
      try {
        const { data } = await this.#client.json<{ data: StreamPage }>(streamPath(progress), { signal: this.#signal });
        progress.take(data);
        more = data.more;
      } catch (error) {
        if (!(error instanceof MusterError && error.code === "stream_restored")) throw error;
        // The server was restored from a backup, so the output that was read so far may no longer exist.
        progress.startOver();
      }
    }
  }

  async #load(): Promise<true> {
    const root = this.#root;
    await this.#read(root);
    // The task's stream has expired, so read its output from the stored history instead.
    if (root.isTruncated && root.isComplete) {
      try {
        const path = `${pathOf("tasks", root.id)}/history?limit=1`;
        const { data } = await this.#client.json<{ data: [Turn] }>(path, { signal: this.#signal });
        root.takeHistory(data[0].parts);
      } catch (error) {
        // An end user may read a child task's stream, but gets `NotFound` for its history. Ignore that error.
        if (!(error instanceof NotFound)) throw error;
      }
    }

    this.#isLoaded = true;
    this.#publish("root");
    return true;
  }

  /** Returns whether the task has ended. */
  async #stream(): Promise<boolean> {
    const root = this.#root;
    const signal = this.#signal;
    if (root.isComplete) return true;
    if (openStreams < STREAMS_MAX) {
      openStreams += 1;
      await this.#readEvents().finally(() => (openStreams -= 1));
    }

    // The status is fetched, because the stream's last event does not distinguish a failure from a cancellation.
    await this.#load();
    if (!root.isComplete) await pause(ROUND_MS, signal);
    return root.isComplete;
  }

  async #readEvents(): Promise<void> {
    const root = this.#root;
    const signal = this.#signal;
    const request = await this.#client.open(streamPath(root), { accept: "text/event-stream", signal });

    for await (const events of request?.events() ?? []) {
      for (const { name, data } of events) {
        if (name === "stream.interrupted") throw interrupted();
        if (name === "stream.restart" && (JSON.parse(data) as { restored?: boolean }).restored) return root.startOver();
        if (name === "stream.chunk") root.add(JSON.parse(data) as Chunk);
      }
      this.#publish("root");
      await pause(RENDER_MS, signal);
    }
  }

  /** Returns whether the whole tree has ended. */
  async #readDescendants(): Promise<boolean> {
    const lastRound = (progress: Progress): number => this.#lastRounds.get(progress) ?? 0;
    const unreadTasks = this.#root.unread().sort((a, b) => lastRound(a) - lastRound(b));
    this.#round += 1;

    for (const progress of unreadTasks.slice(0, ROUND_READS_MAX)) {
      this.#lastRounds.set(progress, this.#round);
      await this.#read(progress).catch((error: unknown) => {
        if (!(error instanceof NotFound)) throw error;
        // The task was deleted, so stop reading it. The only remaining information is the `task` part in its parent's
        // stream.
        progress.isComplete = true;
        progress.isTruncated = true;
      });
    }

    if (unreadTasks.length > 0 || this.#statuses.descendants !== LOADED) this.#publish("descendants");
    if (this.#root.isComplete && this.#root.unread().length === 0) return true;
    await pause(ROUND_MS, this.#signal);
    return false;
  }
}

/**
 * Returns the live progress of a task. End users can watch only their own tasks and the descendants of those tasks.
 *
 * In `useChat`, each assistant message has the same id as the task that writes it. To watch that task, call
 * `useTask(client, message.id)`.
 */
export function useTask(client: UserClient, id: string | null | undefined): LiveTask {
  const user = useCurrentUser(client);
  const follow = useCallback(
    (signal: AbortSignal, update: Update<State>) => id && new Follower(client, id, signal, update).run(),
    [client, user, id],
  );
  const state = useLive<State>(follow, { ...(id ? LOADING : LOADED), task: undefined }, follow);

  const actions = useMemo(() => {
    const post = async (action: string, body: object): Promise<void> => {
      if (!id) {
        throw new InvalidRequest(
          "This action needs a task, but useTask() was called without a task id.",
          "invalid_payload",
        );
      }
      await withRetries(() => client.json(`${pathOf("tasks", id)}/${action}`, { method: "POST", body }));
    };

    return {
      answer: (question: string, value: unknown) => post("answers", { answers: [{ question, value }] }),
      cancel: () => post("cancel", { idempotency_key: randomKey() }),
    };
  }, [client, id]);

  return { ...state, ...actions };
}
