// A scope is the in-memory state of the handler, or of one of its operations (a step, call, sleep and so on), while it
// runs. Scopes form a tree. An operation's record stores its outcome on the server, so that a later attempt can replay
// it. See `replay.ts` for an example.
//
// * An *attempt* is one run of the handler on a worker. A *try* is one run of a step. A failed step can try again.
// * A *part* is one piece of the task's output stream, such as some text.
// * A *commit* sends the changed records together with a marker, the `step` part. All earlier output is then final.
// * To *retract* output is to remove it from the stream. A new attempt retracts the output that is not final.
// * Output is *dropped* when a replay does not send it, because the stream already has it.
// * A try has *acquired* once it has called `acquire`. That call waits until the limits allow some usage, such as
//   tokens, and then records the usage.

import type { TextDigest } from "./digests.js";
import type { RaceParticipant } from "./race-order.js";
import type { RecordMatcher } from "./record-matching.js";
import type { RecordedPath } from "./recorded-path.js";
import type { Output } from "./outbox.js";
import type { RecordKind, RecordState } from "./records.js";

/** Describes what an operation waits for. If no field is set, the operation waits for its child task to be created. */
export interface Wait {
  question?: string;
  /** The name of an event. */
  event?: string;
  children?: Iterable<string>;
  until?: number;
  isBackoff?: boolean;
  /** True for a rate limit or a budget. The enclosing steps' timeouts stand still during such a wait. */
  isForCapacity?: boolean;
  /** True if the worker is shutting down, and leaves the operation to the next worker. */
  isHandover?: boolean;
  /** Whether a call is copying the output of a running child. If so, the task should stay on the worker. */
  keepsSlot?: () => boolean;
  /**
   * True if the task must be parked (released from the worker). A failed try has left output in the stream, and only a
   * new attempt can remove that output.
   */
  needsNewAttempt?: boolean;
}

export interface Operation {
  /** The last segment of the operation's key, without the number. */
  name: string;
  /** What `name` was in an earlier version of the handler. */
  formerName?: string | undefined;
  /** An operation without a kind has no record of its own. */
  kind?: RecordKind;
  /** The name that people see. */
  label?: string;
  digest?: string;
  /** How the operation is matched to a record. By default, operations of the same name match by position. */
  recognition?: "step" | "sleep";
  /** True if the digest fully identifies the operation, so that operations with equal digests may swap records. */
  isInterchangeable?: boolean;
  /** True for a step that pays or sends something. */
  isEffect?: boolean | undefined;
  /** For an effect in a retry, what `digest` is with an earlier task's id in place of this task's id. */
  earlierDigests?: string[];
  /**
   * Set for a call whose target is an agent id. It is a hash of the call's capability and agreement. These two values
   * may be all that distinguishes two calls to the same agent, so a replay needs the hash to tell the calls apart.
   */
  variant?: string | undefined;
  /** The target of a cleanup, or of a child that has no id. A replay finds these by their input. */
  childTarget?: string | undefined;
  /** Replaces `label` when the operation is compared with the recorded path. */
  pathLabel?: string;
}

/** Returns an operation's kind and name as `pathNameOf` returns them for the operation's record. */
export const nameOnPath = ({ kind = "call", label = "", pathLabel }: Operation): string =>
  `${kind}:${pathLabel ?? label}`;

/** The reports of usage in one try of a scope. */
export interface UsageReports {
  generation: number;
  hasAcquired: boolean;
  /**
   * `lastOrder` identifies the place in the scope's code at which usage was last reported. It is a copy of
   * `Scope.lastOrder` from that moment. `counts` says how often each distinct report has been made at that place.
   */
  lastOrder?: number;
  counts: Map<string, number>;
}

export class Scope {
  /** The key of the operation's record. It is empty until a step has been matched to a record. */
  key = "";
  /** The scopes from the handler down to this one. */
  readonly path: Scope[];
  /** The open operations directly inside this scope. */
  readonly open = new Set<Scope>();
  /** A record matcher for each name of an operation that has started directly inside this scope. */
  readonly matcher = new Map<string, RecordMatcher>();
  /** The matcher for this operation's name, and the operation's position among those with that name. */
  matchGroup: { matcher: RecordMatcher; position: number } | undefined;

  // While `isReplaying` is true, the stream already has what the scope writes, so its output is dropped.
  isReplaying = false;
  hasDropped = false;
  /** Covers what the scope itself has written in this try, whether that was sent or dropped. */
  written: TextDigest | undefined;
  /**
   * True if the scope failed while it had buffered output, which was then never sent. A replay drops a scope's output
   * up to a recorded point, called the mark. Once this flag is set, the mark no longer advances, so that the unsent
   * output does not count as streamed.
   */
  hasDiscarded = false;
  /** The output that is permanently in the task's stream. A new attempt cannot remove it. */
  final: Output[] = [];
  /** The output that has been sent since the last `step` part. A new attempt removes it from the stream. */
  unfinished: Output[] = [];
  /** The output that is buffered until the scope ends, because parallel branches are running. */
  buffered: Output[] = [];

  /** What earlier attempts recorded directly inside this scope. `Replay.pathOf` builds it once for each try. */
  recordedPath: RecordedPath | undefined;
  /** The value of `state.next` that identifies this operation in its parent scope. */
  pathId = "";
  /**
   * True while a new operation is being compared with the recorded path. It must get no record meanwhile, because a
   * retry would then let the operation pass.
   */
  isHeld = false;
  /** Whether this try has begun an operation that has no record. */
  hasNewOperation = false;
  /** Whether this operation has failed in this attempt, as opposed to repeating a recorded failure. */
  isNewFailure = false;
  /** True if this scope, or an operation that has ended inside it, failed and left final text in the stream. */
  hasInvalidText = false;
  /** The failures directly inside this scope, after which the scope has not yet begun another operation. */
  failures: Scope[] = [];
  /** The number of the commit that stores those failures. Later operations in this scope wait for that commit. */
  failuresCommit = 0;
  /** True if this scope, or an operation that has ended inside it, failed and left unfinished output in the stream. */
  hasPartialOutput = false;
  /** True once the scope has gone on after such a failure. It then does nothing more under this claim. */
  needsNewAttempt = false;

  wait: Wait | undefined;
  /** Set if the operation is a race or is inside a race. */
  participant: RaceParticipant | undefined;
  /**
   * The time at which the server stored the outcome of this wait. It is set only if the wait is outside all races and
   * began in an earlier attempt.
   */
  storedEnd: number | undefined;
  /** The operation's position in the order in which operations have ended. */
  order: number | undefined;
  /** The `order` of the last operation that ended directly inside this scope. */
  lastOrder = 0;
  /** Whether an earlier attempt has recorded the operation. */
  isRestored = false;
  /** Whether the operation's current try has a record. */
  isRecorded = false;
  /** Whether the current try has called its function. */
  isExecuting = false;
  /** True if the operation has lost its race or timed out. Anything that it still does is ignored. */
  isAborted = false;
  /**
   * Increases when a try of the step is abandoned. The function of that try may still be running, and its older number
   * shows that its calls are out of date.
   */
  generation = 0;

  reports: UsageReports | undefined;
  /** The time at which the current try of the step times out. */
  timeoutAt = Infinity;
  /** Whether the step's function has asked for its idempotency key in this attempt. */
  hasTakenKey = false;
  /** Whether it has asked for the step's abort signal. */
  hasTakenSignal = false;

  tries = 1;
  startedMs = 0;
  /** How many operations had ended when this operation began. */
  began = 0;
  /** The fields of the record's `state` that are kept from one try to the next. */
  state: RecordState = {};

  constructor(
    readonly parent: Scope | undefined,
    readonly operation: Operation,
  ) {
    this.path = [...(parent?.path ?? []), this];
  }

  get label(): string {
    return this.operation.label ?? "";
  }

  get writtenDigest(): string {
    return this.written?.current()[1] ?? "";
  }

  clearOutput(): void {
    this.final = [];
    this.unfinished = [];
    this.buffered = [];
  }
}
