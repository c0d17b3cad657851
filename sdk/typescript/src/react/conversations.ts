// Lists the user's conversations, and keeps the list up to date with long polling.
//
// Each response includes a revision of the list. The next request passes that revision, and the server responds when
// the list has changed.

import { useCallback, useMemo, useState } from "react";
import { pathOf } from "../client/http/api.js";
import { NotFound } from "../client/errors.js";
import type { ConversationView } from "../client/values.js";
import { checkOptionNames } from "../client/option-names.js";
import { useCurrentUser } from "./current-user.js";
import { type LiveStatus, LOADED, LOADING, pause, repeat, type Update, useLive, whileVisible } from "./live.js";
import { withRetries, type UserClient } from "./user-client.js";

const PAGE_ITEMS = 20;
const REQUEST_ITEMS_MAX = 100;
const WAIT_MS = 25_000;
/** The interval for plain polling, which is used if another window is already long polling. */
const POLL_MS = 3_000;
/** The minimum time between two requests. It also debounces typing in a search. */
const GAP_MS = 200;

/** The result of `useConversations`. */
export interface Conversations extends LiveStatus {
  /**
   * The conversations, most recently used first. While a new search is loading, the list still contains the previous
   * results.
   */
  conversations: ConversationView[];
  hasMore: boolean;
  /** Loads the next page of older conversations. */
  loadMore: () => void;
  /** Sets the title of a conversation. The promise rejects if the request fails. */
  rename: (name: string, title: string) => Promise<void>;
  /** Stops a conversation and erases its content. The promise rejects if the request fails. */
  remove: (name: string) => Promise<void>;
}

interface Query {
  search: string;
  /** How many conversations to load. */
  count: number;
}

interface ListState extends LiveStatus {
  conversations: ConversationView[];
  hasMore: boolean;
  /** The query that the last response or error belongs to. */
  query: Query | undefined;
}

interface Page {
  data: ConversationView[];
  meta: { revision: string; pagination?: { cursor: string | null } };
}

interface Locks {
  request<T>(name: string, options: { ifAvailable: true }, use: (lock: unknown) => Promise<T>): Promise<T>;
}

const INITIAL: ListState = { ...LOADING, conversations: [], hasMore: false, query: undefined };

/**
 * If the server has no TLS, this function lets only one conversation list per browser use long polling. The reason is
 * that a browser uses HTTP/1.1 for such a server, and then all its windows share only six connections.
 */
function withLongPollLock<T>({ url }: UserClient, request: (mayWait: boolean) => Promise<T>): Promise<T> {
  const locks = (globalThis as { navigator?: { locks?: Locks } }).navigator?.locks;
  if (!locks || url.startsWith("https:")) return request(true);
  return locks.request(`muster conversations ${url}`, { ifAvailable: true }, (lock) => request(lock !== null));
}

/**
 * Reads the list, and returns its revision, a value that changes whenever the list does. If `after` is set, the request
 * first waits until the revision differs from `after`.
 */
async function read(
  client: UserClient,
  query: Query,
  after: string | undefined,
  signal: AbortSignal,
  update: Update<ListState>,
): Promise<string> {
  const { search, count } = query;
  const get = (more: Record<string, string> = {}): Promise<Page> => {
    const params = { ...(search && { search }), limit: String(Math.min(count, REQUEST_ITEMS_MAX)), ...more };
    return client.json(`/api/v1/conversations?${new URLSearchParams(params).toString()}`, { signal });
  };

  const first = await (after === undefined
    ? get()
    : withLongPollLock(client, (mayWait) =>
        mayWait ? get({ wait_ms: String(WAIT_MS), after }) : pause(POLL_MS, signal).then(() => get()),
      ));

  const { revision } = first.meta;
  // A revision covers only the first page, so a longer list is always read again.
  if (revision === after && count <= REQUEST_ITEMS_MAX) return revision;

  // A conversation that moves between two requests may be on both pages.
  const conversationsById = new Map(first.data.map((conversation) => [conversation.id, conversation]));
  let cursor = first.meta.pagination?.cursor;
  while (cursor && conversationsById.size < count) {
    const { data, meta } = await get({
      cursor,
      limit: String(Math.min(count - conversationsById.size, REQUEST_ITEMS_MAX)),
    });
    for (const conversation of data) conversationsById.set(conversation.id, conversation);
    cursor = meta.pagination?.cursor;
  }

  update({ ...LOADED, conversations: [...conversationsById.values()], hasMore: Boolean(cursor), query });
  return revision;
}

async function follow(client: UserClient, query: Query, signal: AbortSignal, update: Update<ListState>): Promise<void> {
  if (query.search) await pause(GAP_MS, signal);
  let revision: string | undefined;
  const report = (status: LiveStatus): void => {
    // A request has failed. Forget the revision, so that the next request does not wait for a change. Its response then
    // clears the error as soon as Muster is reachable again.
    revision = undefined;
    update({ ...status, query });
  };

  await repeat(signal, report, async () => {
    revision = await read(client, query, revision, signal, update);
    await pause(GAP_MS, signal);
    return false;
  });
}

/**
 * Returns a live list of the user's conversations. Pass `search` to list only conversations whose title contains every
 * search word. The search is case-insensitive.
 */
export function useConversations(client: UserClient, options: { search?: string | undefined } = {}): Conversations {
  const user = useCurrentUser(client);
  checkOptionNames("useConversations()", options, ["search"]);
  const search = options.search?.trim() ?? "";
  const [requested, setRequested] = useState<Query>({ search, count: PAGE_ITEMS });
  if (requested.search !== search) setRequested({ search, count: PAGE_ITEMS });
  const [ownChanges, setOwnChanges] = useState(0);

  const { query, ...state } = useLive(
    user,
    INITIAL,
    useCallback(
      (signal: AbortSignal, update: Update<ListState>) =>
        whileVisible(signal, (visible) => follow(client, requested, visible, update)),
      // `ownChanges` reloads the list immediately after a rename or deletion, even if the list is only polled.
      [client, requested, ownChanges],
    ),
  );

  const actions = useMemo(() => {
    const change = async (name: string, method: string, body: object = {}): Promise<void> => {
      try {
        await withRetries(() => client.json(pathOf("conversations", name), { method, body }));
      } catch (error) {
        if (method !== "DELETE" || !(error instanceof NotFound) || error.code !== "not_found") throw error;
      }
      setOwnChanges((count) => count + 1);
    };

    return {
      rename: (name: string, title: string) => change(name, "PATCH", { title }),
      remove: (name: string) => change(name, "DELETE"),
    };
  }, [client]);

  const isLoading = state.isLoading || query !== requested;
  const mayGrow = state.hasMore && !isLoading;
  const loadMore = useCallback(() => {
    if (mayGrow) setRequested({ ...requested, count: requested.count + PAGE_ITEMS });
  }, [mayGrow, requested]);
  return { ...state, isLoading, loadMore, ...actions };
}
