// Runs each client-side tool call in only one tab of a browser.
//
// Every tab that shows a chat reads the answer's stream, and so receives the same tool calls. The first tab takes a Web
// Lock for the call, and keeps it until the chat's next turn. The other tabs wait for the lock, so that one of them runs
// the tool if the first tab is closed before it has sent the result.

import type { UIMessage } from "ai";
import { isAwaitingResult } from "./tool-calls.js";

/** The part of the Web Locks API that is used here. A page has it only if it is served from `localhost` or over HTTPS. */
interface WebLocks {
  request(name: string, options: object, onGranted: (lock: unknown) => unknown): Promise<unknown>;
}

/** The locks of this tab for the tool calls of one turn. A turn is the task that writes one answer. */
interface TurnLocks {
  turnId: string;
  /** Releases the locks that this tab holds, and withdraws its requests for the others. */
  ended: AbortController;
  /** For each call whose lock this tab has requested, whether the tab holds the lock. */
  isHeld: Map<string, boolean>;
}

/** The locks of each chat's newest turn, by the chat's id. */
const turns = new Map<string, TurnLocks>();

/** Call this whenever the stream of a turn starts. @internal */
export function enterTurn(chatId: string, turnId: string): void {
  const previous = turns.get(chatId);
  if (previous?.turnId === turnId) return;

  previous?.ended.abort();
  turns.set(chatId, { turnId, ended: new AbortController(), isHeld: new Map() });
}

/** Gives up this tab's locks and lease for the chat's turn. @internal */
export function leaveTurn(chatId: string): void {
  turns.get(chatId)?.ended.abort();
  turns.delete(chatId);
}

/** Returns the chat's newest turn, with a signal that aborts when the next turn starts. @internal */
export function currentTurn(chatId: string): { turnId: string; signal: AbortSignal } | undefined {
  const turn = turns.get(chatId);
  return turn && { turnId: turn.turnId, signal: turn.ended.signal };
}

/** Calls `runTool`, unless another tab is responsible for the call. @internal */
export async function runInOneTab(
  chatId: string,
  callId: string,
  runTool: () => void | PromiseLike<void>,
  loadMessages: () => Promise<UIMessage[]>,
): Promise<void> {
  const { locks } = (globalThis as { navigator?: { locks?: WebLocks } }).navigator ?? {};
  const turn = turns.get(chatId);
  // A resumed stream replaces the results on the page, so the tab that holds the lock must run the tool again.
  if (!locks || !turn || turn.isHeld.get(callId)) return runTool();
  if (turn.isHeld.has(callId)) return;

  const name = `muster-tool/${turn.turnId}/${callId}`;
  const { signal } = turn.ended;
  const turnEnded = new Promise((resolve) => signal.addEventListener("abort", resolve));

  const isFirst = await new Promise<boolean>((resolve, reject) => {
    const hold = (lock: unknown): unknown => {
      resolve(lock !== null);
      return lock && turnEnded;
    };
    locks.request(name, { ifAvailable: true }, hold).catch(reject);
  }).catch(() => true);
  turn.isHeld.set(callId, isFirst);
  if (isFirst) return runTool();

  async function takeOver({ turnId, isHeld }: TurnLocks): Promise<void> {
    isHeld.set(callId, true);
    const answer = (await loadMessages()).find(({ id }) => id === turnId);
    if (answer && isAwaitingResult(answer, callId)) await runTool();
  }

  // This is not awaited, because `useChat` reads no further events while its callback runs.
  locks
    .request(name, { signal }, () =>
      takeOver(turn)
        .catch(console.error)
        .then(() => turnEnded),
    )
    .catch(() => {});
}
