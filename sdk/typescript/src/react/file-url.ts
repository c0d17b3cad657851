// Provides a signed URL at which a page can show a stored file, and renews it before it expires.

import { useCallback } from "react";
import { pathOf } from "../client/http/api.js";
import { type LiveStatus, LOADED, LOADING, pause, repeat, type Update, useLive } from "./live.js";
import type { UserClient } from "./user-client.js";

const REFERENCE = "muster:file:";
const LIFETIME_MS = 3_600_000;
const RENEWAL_MS = 3_000_000;

/** The result of `useFileUrl`. */
export interface FileUrl extends LiveStatus {
  /** The URL to use, or `undefined` while it is loading. */
  url: string | undefined;
}

/**
 * Converts the `url` of a file part into a URL that you can use in `src` or `href`. A reference to a stored file
 * becomes a signed URL. Other URLs are returned unchanged.
 */
export function useFileUrl(client: UserClient, url: string): FileUrl {
  const id = url.startsWith(REFERENCE) ? url.slice(REFERENCE.length) : undefined;
  const follow = useCallback(
    async (signal: AbortSignal, update: Update<FileUrl>) => {
      if (id === undefined) return;
      await repeat(signal, update, async () => {
        const request = { method: "POST", body: { expires_in_ms: LIFETIME_MS }, signal };
        const { data } = await client.json<{ data: { url: string } }>(`${pathOf("files", id)}/url`, request);
        update({ ...LOADED, url: data.url });
        await pause(RENEWAL_MS, signal);
        return false;
      });
    },
    [client, id],
  );

  const signed = useLive<FileUrl>(follow, { ...LOADING, url: undefined }, follow);
  return id === undefined ? { ...LOADED, url } : signed;
}
