// Helpers for the hooks, which all keep their state up to date with a loop that runs while the component is mounted.

import { useEffect, useState } from "react";
import { backOff } from "../client/http/api.js";
import { Unavailable } from "../client/errors.js";

/**
 * The delay before a retry after a permanent error. Even such an error may go away, for example when the user signs in
 * again.
 */
const PERMANENT_ERROR_RETRY_MS = 60_000;

/** The connection status that every hook returns. */
export interface LiveStatus {
  /** True until the first response or error arrives. */
  isLoading: boolean;
  /**
   * The most recent error. While this field is set, the data may be out of date. The next successful request clears the
   * error.
   */
  error: Error | undefined;
  /** True while the hook is retrying after a temporary failure, such as a lost connection. */
  isReconnecting: boolean;
}

export const LOADING: LiveStatus = { isLoading: true, error: undefined, isReconnecting: false };
export const LOADED: LiveStatus = { ...LOADING, isLoading: false };

export const asError = (error: unknown): Error => (error instanceof Error ? error : new Error(String(error)));

export function statusAfter(error: unknown): LiveStatus {
  return { isLoading: false, error: asError(error), isReconnecting: error instanceof Unavailable };
}

export type Update<State> = (changes: Partial<State>) => void;
export type Follow<State> = (signal: AbortSignal, update: Update<State>) => unknown;

/**
 * Runs the update loop `follow` while the component is mounted, and returns the latest state. `subject` identifies what
 * is being followed. When `subject` changes, the state is reset to `initial`.
 */
export function useLive<State>(subject: unknown, initial: State, follow: Follow<State>): State {
  const [current, setCurrent] = useState({ subject, state: initial });
  if (current.subject !== subject) setCurrent({ subject, state: initial });
  useEffect(() => {
    const mounted = new AbortController();
    follow(mounted.signal, (changes) => {
      if (mounted.signal.aborted) return;
      setCurrent((last) => {
        const isNew = Object.entries(changes).some(([name, value]) => last.state[name as keyof State] !== value);
        return isNew && last.subject === subject ? { subject, state: { ...last.state, ...changes } } : last;
      });
    });
    return () => mounted.abort();
  }, [subject, follow]);

  return current.subject === subject ? current.state : initial;
}

/** Waits for a time. It resolves early, without an error, if the signal aborts. */
export function pause(ms: number, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const end = (): void => {
      clearTimeout(timer);
      signal.removeEventListener("abort", end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : ms);
    signal.addEventListener("abort", end);
  });
}

/** Calls `attempt` until it returns true or the signal aborts. Each error is reported, and delays the next call. */
export async function repeat(
  signal: AbortSignal,
  report: (status: LiveStatus) => void,
  attempt: () => Promise<boolean>,
): Promise<void> {
  let failures = 0;
  while (!signal.aborted) {
    try {
      if (await attempt()) return;
      failures = 0;
    } catch (error) {
      if (signal.aborted) return;
      report(statusAfter(error));
      if (error instanceof Unavailable) {
        failures += 1;
        await backOff(failures, error);
      } else {
        await pause(PERMANENT_ERROR_RETRY_MS, signal);
      }
    }
  }
}

/**
 * Runs `work` whenever the page is visible. Over HTTP/1.1, a browser has six connections per host for all its tabs, and
 * background tabs must not use them up.
 */
export function whileVisible(signal: AbortSignal, work: (signal: AbortSignal) => Promise<void>): void {
  const { document } = globalThis as { document?: EventTarget & { visibilityState: string } };
  let visible: AbortController | undefined;
  const adjust = (): void => {
    if (signal.aborted) document?.removeEventListener("visibilitychange", adjust);
    if (signal.aborted || document?.visibilityState === "hidden") {
      visible?.abort();
      visible = undefined;
    } else if (!visible) {
      visible = new AbortController();
      void work(visible.signal);
    }
  };

  document?.addEventListener("visibilitychange", adjust);
  signal.addEventListener("abort", adjust);
  adjust();
}
