// Provides a signed URL at which a page can show a stored file, and renews it before it expires.

import { useCallback } from "react";
import { pathOf } from "../client/http/api.js";
import { useCurrentUser } from "./current-user.js";
import { type LiveStatus, LOADED, LOADING, pause, repeat, type Update, useLive } from "./live.js";
import type { UserClient } from "./user-client.js";

const REFERENCE = "muster:file:";
const LIFETIME_MS = 3_600_000;
const RENEWAL_MS = 3_000_000;
/** A timer with a longer delay would fire at once. */
const TIMER_MS_MAX = 2 ** 31 - 1;
/** Matches a URL that Muster has signed, and captures the file's id and the expiry time. */
const SIGNED_URL = /\/api\/v1\/files\/([^/?]+)\/content\?expires=(\d+)&signature=/;

/** The result of `useFileUrl`. */
export interface FileUrl extends LiveStatus {
  /** The URL to use, or `undefined` while it is loading. */
  url: string | undefined;
}

/** Keeps a signed URL of a stored file up to date. Does nothing for other URLs. @internal */
export async function followFileUrl(
  client: UserClient,
  url: string,
  signal: AbortSignal,
  update: Update<FileUrl>,
): Promise<void> {
  let id = url.startsWith(REFERENCE) ? url.slice(REFERENCE.length) : undefined;
  const signed = url.startsWith(client.url) ? SIGNED_URL.exec(url) : null;
  const validUntil = Number(signed?.[2] ?? 0);
  if (signed) {
    id = signed[1];
    const usableMs = validUntil - Date.now() - (LIFETIME_MS - RENEWAL_MS);
    await pause(Math.max(0, Math.min(usableMs, TIMER_MS_MAX)), signal);
  }
  if (id === undefined) return;

  // A failed renewal does not matter while the given URL still works.
  const report = (status: LiveStatus): void => {
    if (Date.now() >= validUntil) update(status);
  };

  const path = `${pathOf("files", id)}/url`;
  await repeat(signal, report, async () => {
    const request = { method: "POST", body: { expires_in_ms: LIFETIME_MS }, signal };
    const { data } = await client.json<{ data: { url: string } }>(path, request);
    update({ ...LOADED, url: data.url });
    await pause(RENEWAL_MS, signal);
    return false;
  });
}

/**
 * Converts the `url` of a file part into a URL that you can use in `src` or `href`. A reference to a stored file
 * becomes a signed URL, and a signed URL is renewed before it expires. Other URLs are returned unchanged.
 */
export function useFileUrl(client: UserClient, url: string): FileUrl {
  const user = useCurrentUser(client);
  const follow = useCallback(
    (signal: AbortSignal, update: Update<FileUrl>) => followFileUrl(client, url, signal, update),
    [client, user, url],
  );

  const initial = url.startsWith(REFERENCE) ? { ...LOADING, url: undefined } : { ...LOADED, url };
  return useLive<FileUrl>(follow, initial, follow);
}
