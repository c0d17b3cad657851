// Makes a hook notice that another user has signed in without a reload of the page.

import { useEffect, useSyncExternalStore } from "react";
import type { UserClient } from "./user-client.js";

/**
 * Returns a number that changes with the client and with its user. Call this before any effect that sends a request,
 * so that the request can wait for the check of the user. @internal
 */
export function useCurrentUser(client: UserClient): number {
  useEffect(() => client.addHook(), [client]);
  useEffect(() => {
    const { window } = globalThis as { window?: Partial<EventTarget> };
    const check = (): void => client.checkUser();

    // React Native has a `window` without events.
    window?.addEventListener?.("focus", check);
    return () => window?.removeEventListener?.("focus", check);
  }, [client]);

  const readNumber = (): number => client.number;
  return useSyncExternalStore(client.onUserChange, readNumber, readNumber);
}
