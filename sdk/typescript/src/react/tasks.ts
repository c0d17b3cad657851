// Implements `useTasks`. An end user's token cannot list tasks, so the list comes from the application's backend.

import { useCallback, useEffect, useRef, useState } from "react";
import { InvalidRequest, Unavailable } from "../client/errors.js";
import { checkOptionNames } from "../client/option-names.js";
import { useCurrentUser } from "./current-user.js";
import {
  asError,
  type LiveStatus,
  LOADED,
  LOADING,
  pause,
  repeat,
  type Update,
  useLive,
  whileVisible,
} from "./live.js";
import type { UserClient } from "./user-client.js";

const POLL_MS = 3_000;

/** The result of `useTasks`. */
export interface LiveTasks<Task> extends LiveStatus {
  /** The tasks from the latest successful call to the `list` function that you passed to `useTasks`. */
  tasks: Task[];
  /** Reloads the list immediately, for example after the user starts a task. */
  refresh: () => void;
}

/** The options of `useTasks`. */
export interface TasksOptions<Task> {
  /**
   * Fetches the user's tasks from your backend. If this function throws an error, the hook calls it again within a few
   * seconds.
   */
  list: (signal: AbortSignal) => Promise<Task[]>;
}

type State<Task> = Omit<LiveTasks<Task>, "refresh">;

async function read<Task>(list: TasksOptions<Task>["list"], signal: AbortSignal): Promise<Task[]> {
  let tasks: unknown;
  try {
    tasks = await list(signal);
  } catch (error) {
    throw new Unavailable(`The list of tasks could not be read: ${asError(error).message}`, "list_unavailable");
  }
  // The function may have returned something else, such as the body of an error response.
  if (!Array.isArray(tasks)) throw new InvalidRequest("The `list` function must return an array.", "invalid_payload");
  return tasks as Task[];
}

/** @internal */
export function followTasks<Task>(
  list: TasksOptions<Task>["list"],
  signal: AbortSignal,
  update: Update<State<Task>>,
): Promise<void> {
  return repeat(signal, update, async () => {
    const tasks = await read(list, signal);
    if (!signal.aborted) update({ ...LOADED, tasks });
    await pause(POLL_MS, signal);
    return false;
  });
}

/** Returns the user's tasks from your backend. The hook polls every three seconds while the page is visible. */
export function useTasks<Task extends { id: string }>(
  client: UserClient,
  options: TasksOptions<Task>,
): LiveTasks<Task> {
  checkOptionNames("useTasks()", options, ["list"]);
  const { list } = options;
  const user = useCurrentUser(client);

  // Keep `list` in a ref. An inline function is a new object in each render, and would otherwise trigger a request each
  // time.
  const latest = useRef(list);
  useEffect(() => {
    latest.current = list;
  });
  const [refreshes, setRefreshes] = useState(0);

  const follow = useCallback(
    (signal: AbortSignal, update: Update<State<Task>>) =>
      whileVisible(signal, (visible) => followTasks((readSignal) => latest.current(readSignal), visible, update)),
    [refreshes],
  );

  const state = useLive<State<Task>>(user, { ...LOADING, tasks: [] }, follow);
  return { ...state, refresh: useCallback(() => setRefreshes((count) => count + 1), []) };
}
