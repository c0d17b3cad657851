// The handler, or one of its operations, while it runs.

import type { Contender } from "./contenders.js";
import type { Namesakes } from "./namesakes.js";
import type { Output } from "./outbox.js";
import type { Kind, State } from "./records.js";

/** What an operation waits for. One with no field waits for its child to be created. */
export interface Wait {
  question?: string;
  /** The name of an event. */
  event?: string;
  children?: Iterable<string>;
  until?: number;
  isBackoff?: boolean;
  /** The operation is left to the next worker, because this one is draining. */
  isHandover?: boolean;
  /** Whether a call is relaying the output of a running child, so that its task should not be parked. */
  keepsSlot?: () => boolean;
  /** The stream has output of a failed try, which only a new attempt can take back. */
  needsNewAttempt?: boolean;
}

export interface Operation {
  /** The last part of its key, without the number. */
  name: string;
  /** What `name` was in an earlier version of the handler. */
  formerName?: string | undefined;
  /** Without a kind it has no record of its own. */
  kind?: Kind;
  /** Its name for people. */
  label?: string;
  digest?: string;
  /** By default, operations of one name are only numbered. */
  recognition?: "step" | "sleep";
  /** Its digest tells all about it, so namesakes with the same one may take each other's records. */
  isInterchangeable?: boolean;
  /** It is a step that pays or sends. */
  isEffect?: boolean | undefined;
  /** Tells apart the children for one agent's id whose keys leave out their capability and agreement. */
  variant?: string | undefined;
}

/** The reports of usage in one try of a scope. */
export interface Reports {
  generation: number;
  hasAcquired: boolean;
  /** The scope's `lastOrder` at the newest, and how often each was made there. */
  lastOrder?: number;
  counts: Map<string, number>;
}

export class Scope {
  /** Empty while a step is not recognised yet. */
  key = "";
  /** From the handler down to this scope. */
  readonly path: Scope[];
  /** The operations directly inside it that are open. */
  readonly open = new Set<Scope>();
  /** Those that have begun directly inside it, by their name. */
  readonly namesakes = new Map<string, Namesakes>();
  /** Its place among its own namesakes. */
  among: { namesakes: Namesakes; place: number } | undefined;

  isReplaying = false;
  hasDropped = false;
  /** It has failed with held output. So its mark stays, even if an operation inside it goes on and commits. */
  hasDiscarded = false;
  /** Its output: what a `step` part has made final, what was sent since, and what waits for the scope's end. */
  final: Output[] = [];
  unfinished: Output[] = [];
  held: Output[] = [];

  wait: Wait | undefined;
  /** Set if it is a race, or inside one. */
  contender: Contender | undefined;
  /** For a wait outside races that a replay has resumed: the stored time of its end. */
  storedEnd: number | undefined;
  /** Its place among the operations that have ended, once it has one. */
  order: number | undefined;
  /** The order of the operation that last ended directly inside it. */
  lastOrder = 0;
  /** Whether an earlier attempt had recorded it, and whether this one has. */
  isRestored = false;
  isRecorded = false;
  /** Whether the current try has called its function. */
  isExecuting = false;
  /** Its race or timeout is over, and nothing that it does counts. */
  isAborted = false;
  /** Grows when a try of a step is abandoned, whose function may still be running. */
  generation = 0;

  reports: Reports | undefined;

  tries = 1;
  startedMs = 0;
  began = 0;
  /** The part of its record's state that outlasts a try. */
  state: State = {};

  constructor(
    readonly parent: Scope | undefined,
    readonly operation: Operation,
  ) {
    this.path = [...(parent?.path ?? []), this];
  }

  get label(): string {
    return this.operation.label ?? "";
  }
}
