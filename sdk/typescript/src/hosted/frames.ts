// The messages (frames) that Muster sends to a host, which is a process that runs agent instances. The common fields
// have short names to keep the frames small:
//
// * `t`: the frame's type.
// * `i`: the number of the running instance.
// * `n`: the number of the event.
// * `c`: the number of the client connection.
// * `s`: the number of the tunnel, which is a connection from one Durable Object to another.
// * `q`: the number of the host's request.
// * `got`: how many frames the sender has received from the other side.

import type { TaskStatus } from "../client/values.js";
import type { Claim } from "../worker/attempt/transport.js";

export type HeaderList = [string, string][];

/** A message or a body: text, or bytes as Base64. */
export interface FrameContent {
  text?: string;
  b64?: string;
}

/** The identity of an authenticated client. */
export interface Caller {
  agent_id: string | null;
  user_id: string | null;
  scopes: string[];
}

export interface ListedConnection {
  c: number;
  id: string;
  url: string;
  tags?: string[];
  state?: unknown;
  readonly?: boolean;
  protocol?: boolean;
  caller?: Caller | null;
}

export interface TimerEntry {
  id: string;
  call: string;
  payload: unknown;
  no_payload?: boolean;
  at: number;
  attempts: number;
  pause_ms: number;
  pause_max_ms: number;
  after_s?: number;
  every_s?: number;
  cron?: string;
  queue?: boolean;
  /** Whether the timer stays if `onStart` sets a repeating timer with the same method and payload. */
  kept?: boolean;
}

/** A task as returned by the REST API. */
export interface TaskRecord<Input = unknown> {
  id: string;
  capability: string;
  input: Input;
  status: TaskStatus;
  client_agent_id: string;
  provider_agent_id: string;
  /** How many times the task has been claimed, starting at 1. */
  attempt: number;
  audience?: string;
  /** If this task is a retry, the id of the original task. */
  retry_of?: string | null;
  /** The same as `task.user`. */
  external_client?: string | null;
  hiring_id?: string | null;
  price?: string | null;
  max_price?: string | null;
  created_at: string;
}

/** What a worker would learn from its claim of the task. */
interface TaskClaimFields {
  conversation_name?: string;
  check_budget?: boolean;
  has_untrusted_user?: boolean;
  claim: Pick<Claim, "last_seq" | "checkpoint" | "records" | "key_seed" | "is_kept">;
}

export type InstanceEvent = { i: number; n: number; again?: boolean } & (
  | { t: "connect"; c: number; id: string; url: string; headers: HeaderList; caller?: Caller | null }
  | ({ t: "message"; c: number } & FrameContent)
  | { t: "write"; c: number; value: unknown }
  | { t: "call"; c?: number; level?: number; method: string; args: unknown[]; clone?: string }
  | ({
      t: "request";
      method: string;
      url: string;
      headers: HeaderList;
      caller?: Caller | null;
      level?: number;
    } & FrameContent)
  | { t: "closed"; c: number; code: number; reason: string; clean: boolean; error?: string }
  | { t: "timer"; entry: TimerEntry; attempt: number; last?: boolean; next_at?: number }
  | { t: "task"; task: TaskRecord & TaskClaimFields }
  | { t: "notice"; event: string; payload: unknown }
);

export type InstanceFrame =
  | InstanceEvent
  | { t: "connections"; i: number; list: ListedConnection[] }
  | { t: "pages"; i: number; size: number; put: Record<string, string> }
  | { t: "cancel"; i: number; n: number }
  | { t: "taken"; i: number; n: number; bytes: number }
  | { t: "stop"; i: number; why: string; ms: number };

export type TunnelFrame =
  | ({ t: "tunnel_send"; s: number } & FrameContent)
  | { t: "tunnel_ready"; s: number }
  | { t: "tunnel_close"; s: number; code: number; reason: string };

// The host counts and acknowledges these frames. After a reconnect, Muster resends the ones that the host has missed.
export type CountedFrame =
  | TunnelFrame
  | InstanceFrame
  | {
      t: "start";
      i: number;
      class: string;
      name: string;
      state?: unknown;
      props?: unknown;
      connections?: number;
      pages?: number;
      timers?: boolean;
    }
  | { t: "answer"; q: number; value?: unknown; error?: string; retry?: boolean };

interface Welcome {
  t: "welcome";
  session: string;
  resumed: boolean;
  got: number;
  frame_bytes_max: number;
  message_bytes_max: number;
  database_bytes_max: number;
  warnings?: string[];
}

export type IncomingFrame = CountedFrame | Welcome | { t: "ack"; got: number };

export type Frame<T extends IncomingFrame["t"]> = Extract<IncomingFrame, { t: T }>;
