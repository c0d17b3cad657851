// Watches agents come online and go offline on the channel `agents:discovery`, and reconnects if the socket is lost.

import { socketOpener } from "#network";
import { type Api, backOff } from "../http/api.js";
import { Unavailable } from "../errors.js";
import { checkOptionNames } from "../option-names.js";
import { type AgentChange, type Presences, Roster } from "./roster.js";
import { socketError } from "../http/socket-errors.js";
import type { Fields } from "../values.js";

const TOPIC = "agents:discovery";
const HEARTBEAT_MS = 10_000;
const SILENT_HEARTBEATS_MAX = 2;
const FIRST_CONNECTS_MAX = 6;
/**
 * If this many frames are waiting to be read, the socket is closed and later reopened. The reader then misses the
 * individual changes in between, and is told only about the agents whose state has ended up different.
 */
const UNREAD_FRAMES_MAX = 10_000;

/** The options of `watchAgents`. */
export interface WatchOptions {
  /** Watches only the agents with this capability. */
  capability?: string | undefined;
  /** Abort this signal to stop watching. */
  signal?: AbortSignal | undefined;
}

/** Yields the topic's events until the connection ends. */
async function* eventsOf(api: Api, { capability, signal }: WatchOptions): AsyncGenerator<[string, Fields], void> {
  const open = await socketOpener();
  const credential = await api.socketCredential(api.key.latest);
  const socket = open(`${api.url.replace("http", "ws")}/socket/websocket?vsn=2.0.0`, credential);
  const unread: string[] = [];
  let isOpen = false;
  let hasEnded = false;
  let silentHeartbeats = 0;
  let wake = (): void => {};

  const end = (): void => {
    if (hasEnded) return;
    hasEnded = true;
    clearInterval(heartbeats);
    signal?.removeEventListener("abort", end);
    socket.close();
    wake();
  };

  const heartbeats = setInterval(() => {
    silentHeartbeats += 1;
    if (silentHeartbeats > SILENT_HEARTBEATS_MAX) end();
    else if (isOpen) socket.send(JSON.stringify([null, "2", "phoenix", "heartbeat", {}]));
  }, HEARTBEAT_MS);

  socket.addEventListener("open", () => {
    isOpen = true;
    socket.send(JSON.stringify(["1", "1", TOPIC, "phx_join", capability ? { presence: { capability } } : {}]));
  });

  socket.addEventListener("message", ({ data }) => {
    silentHeartbeats = 0;
    if (!hasEnded) {
      unread.push(String(data));
      if (unread.length >= UNREAD_FRAMES_MAX) end();
    }
    wake();
  });

  socket.addEventListener("error", end);
  socket.addEventListener("close", end);
  signal?.addEventListener("abort", end);

  try {
    for (signal?.throwIfAborted(); !hasEnded || unread.length > 0; signal?.throwIfAborted()) {
      if (unread.length === 0) await new Promise<void>((resolve) => (wake = resolve));
      const [, , topic, event, payload] = JSON.parse(unread.shift() ?? "[]") as [
        unknown,
        unknown,
        string,
        string,
        Fields,
      ];
      if (topic === TOPIC) yield [event, payload];
    }
  } finally {
    end();
  }
}

export async function* watchAgents(api: Api, options: WatchOptions): AsyncGenerator<AgentChange, void> {
  checkOptionNames("watchAgents()", options, ["capability", "signal"]);
  const roster = new Roster(options.capability);
  let hasJoined = false;
  for (let failures = 0; ; failures += 1) {
    options.signal?.throwIfAborted();
    // Make a REST request first, because a browser does not reveal why a WebSocket was rejected. If the key is invalid,
    // this request renews it or throws a clear error.
    await api.request("GET", "/api/v1/capabilities?limit=1");

    let error = api.unreachable("the WebSocket was closed");
    for await (const [event, payload] of eventsOf(api, options)) {
      if (event === "presence_state") {
        failures = 0;
        hasJoined = true;
        yield* roster.replace(payload as Presences);
      } else if (event === "presence_diff") {
        yield* roster.apply(payload);
      } else if (event === "phx_reply" && payload.status !== "ok") {
        error = socketError(payload.response as { reason: string });
        break;
      } else if (event === "phx_error" || event === "phx_close") {
        break;
      }
    }

    if (!(error instanceof Unavailable) || (!hasJoined && failures >= FIRST_CONNECTS_MAX)) throw error;
    await backOff(failures, error);
  }
}
