// Runs each client-side tool call on only one of a user's devices.
//
// Every device that shows a chat receives the same tool calls, so a device first asks Muster for the turn's lease. A
// turn is the task that writes one answer. Each device then asks again until the call has a result. That renews the
// holder's lease, and lets another device take over if the holder has gone.

import { Unavailable } from "../client/errors.js";
import { pause } from "./live.js";
import { currentTurn } from "./tool-locks.js";
import { type UserClient, withRetries } from "./user-client.js";

const DEVICE_ID_KEY = "muster-device";

interface LeaseResponse {
  mayRun: boolean;
  /** Whether Muster has allowed an earlier run of the call. */
  again?: boolean;
  /** This is `null` if the turn no longer needs the call's result. */
  askAgainMs: number | null;
}

interface WebStorage {
  getItem(key: string): string | null;
  setItem(key: string, value: string): void;
}

interface BrowserGlobals {
  navigator: { locks?: unknown };
  localStorage: WebStorage;
  sessionStorage: WebStorage;
}

interface FollowedCall {
  hasRun: boolean;
  /** Lets Muster tell a second run of the tool from a renewal of the lease. */
  runId: string;
}

const randomId = (): string => Math.random().toString(36).slice(2) + Date.now().toString(36);
const pageId = randomId();

/** The calls that this page keeps asking about. */
const followedCalls = new Map<string, FollowedCall>();

/**
 * The id is stored, so that a reloaded page need not wait for its own lease to expire. Tabs share an id only if they
 * can agree among themselves through Web Locks.
 */
function deviceId(): string {
  const { window } = globalThis as { window?: BrowserGlobals };
  if (!window) return pageId;

  try {
    const storage = window.navigator.locks ? window.localStorage : window.sessionStorage;
    const storedId = storage.getItem(DEVICE_ID_KEY);
    if (storedId) return storedId;
    storage.setItem(DEVICE_ID_KEY, pageId);
  } catch {
    // The browser may forbid storage. The page then counts as a device of its own.
  }
  return pageId;
}

/** Calls `runTool`, unless another device is responsible for the call. @internal */
export async function runOnOneDevice(
  client: UserClient,
  chat: { id: string; path: string },
  callId: string,
  runTool: (again: boolean) => void | PromiseLike<void>,
): Promise<void> {
  const turn = currentTurn(chat.id);
  if (!turn) return runTool(false);

  const { turnId, signal } = turn;
  const key = `${turnId}/${callId}`;
  const followed = followedCalls.get(key);
  const call = followed ?? { hasRun: false, runId: randomId() };
  if (call.hasRun) call.runId = randomId();
  followedCalls.set(key, call);

  const fields = { messageId: turnId, toolCallId: callId, deviceId: deviceId() };
  const requestLease = (): Promise<LeaseResponse> =>
    client.json(`${chat.path}/lease`, { method: "POST", body: { ...fields, runId: call.runId } });

  async function run(response?: LeaseResponse): Promise<void> {
    const again = call.hasRun || response?.again === true;
    call.hasRun = true;
    await runTool(again);
  }

  async function follow(firstDelayMs: number | null): Promise<void> {
    let askAgainMs = firstDelayMs;
    while (askAgainMs !== null) {
      await pause(askAgainMs, signal);
      if (signal.aborted) return;

      let response: LeaseResponse;
      try {
        response = await requestLease();
      } catch (error) {
        if (error instanceof Unavailable) continue;
        // Asking again would not help, for example if the chat is deleted or the user has signed out.
        console.warn("Muster no longer answers about a tool call, so this device will not take the call over.", error);
        return;
      }

      askAgainMs = response.askAgainMs;
      // The tool is not awaited, because the lease must be renewed while it runs.
      if (response.mayRun && !call.hasRun) run(response).catch(console.error);
    }
  }

  const userNumber = client.number;
  let response: LeaseResponse;
  try {
    response = await withRetries(requestLease);
  } catch (error) {
    if (!followed) followedCalls.delete(key);
    // The call belongs to the previous user if another one has signed in meanwhile.
    if (client.number !== userNumber) return;

    // An outage may have outlasted the retries, or the application's proxy may not forward this route. The turn would
    // wait for ever if no device ran the tool.
    console.warn("Muster could not choose one device for a tool call, so other devices may run it too.", error);
    return run();
  }

  // This is not awaited, because `useChat` reads no further events while its callback runs.
  if (!followed) void follow(response.askAgainMs).finally(() => followedCalls.delete(key));
  if (response.mayRun) await run(response);
}
