// Holds a task's step records, both the stored ones and those that have yet to be sent. It does no I/O.
//
// A record stores the outcome of one operation, such as a step or a call. Its key is the operation's path from the
// handler, such as `/step:a#1/call:b#2`. A scope is the handler or an operation that contains other operations.
//
// The records also keep a replay from streaming the same output twice. For each scope, they store a mark: the key of
// the last operation whose output is permanently in the task's stream. A replay discards what the scope writes until it
// reaches that operation.

import type { Fields } from "../../client/values.js";
import { formatOf } from "../../old-records/formats.js";
import type { EncodedResult } from "./encoding.js";
import type { Output } from "./outbox.js";

/** The key of the handler's own scope. */
export const ROOT = "";
/** The key prefix of the record that names a child of `task.start`. No operation of the handler has such a key. */
export const STARTED_CHILD_PREFIX = "/started:";
/**
 * The language name that every record stores. Storing it in just one record would not be enough, because a retry may
 * keep any subset of the records.
 */
export const LANGUAGE = "TypeScript";
/** The format of the records that this library creates. Increase it if a replay must tell new records from these. */
export const FORMAT = 2;

export type RecordKind =
  "step" | "question" | "approval" | "call" | "sleep" | "message" | "event" | "race" | "branch" | "handler";
// Four statuses need an explanation. A `pending` operation was copied into a retry of the task, and has not run there
// yet. A `caught` operation failed, and a replay throws the same error. A `failed` operation also failed, but a replay
// runs it again. A `withdrawn` operation was cancelled, for example because it lost a race.
export type RecordStatus = "pending" | "running" | "waiting" | "completed" | "caught" | "failed" | "withdrawn";

/** The part of a record that only the library reads. The server stores it without interpreting it. */
export interface RecordState {
  /** The language of the library that wrote the record. */
  language?: string;
  /** The format in which the record was created. Read it with `formatOf`. */
  format?: number;
  /**
   * `tagged` is true if `result` contains type tags, and `as_text` is true if `result` is JSON text. See `encoding.ts`.
   */
  tagged?: boolean;
  as_text?: boolean;
  /**
   * `unordered` is true if the steps of this name start in varying order. `repeated` is true if several of them have
   * had the same arguments.
   */
  unordered?: boolean;
  repeated?: boolean;
  /** True if the operation began while another one was open in its scope. */
  is_parallel?: boolean;
  /** The time at which a sleep or a backoff ends, or a wait for an event times out. */
  until?: number;
  /**
   * Set only in a race. It is the time at which the operation ended, or at which its retry delay ends. The time is
   * measured on the virtual clock of the operation's branch.
   */
  at?: number;
  /** How many failed tries count against the step's own `retries`, and whether the retries are used up. */
  failures?: number;
  exhausted?: boolean;
  /** The copy of a step's error, as JSON text. */
  thrown?: string;
  /** What an agent's step changed in its contexts, as JSON text. */
  context_changes?: string;
  /**
   * What the enclosing scope did first after it had caught this failure. It is "write", "return", or an operation's
   * kind, name and count. For example, `step:invoice#2` is the second step of that name in the scope.
   */
  next?: string;
  /** True if the scope failed for another reason after it had caught this failure, so later tries may differ. */
  path_varies?: boolean;
  /**
   * Set if the operation was rejected before it could do its work. For a call, it has the idempotency key and the
   * record number of the request that the server refused.
   */
  rejected?: { key?: string; record?: number | undefined };
  /** Set if a new try of this call may have created a child. */
  requested?: boolean;
  /** How many leading items of a failed step's `output` are already final in the stream. */
  final?: number;
  /** True if the failed operation has left final text in the stream. */
  has_invalid_text?: boolean;
  /** How long a vote or a negotiation has waited at a limit before it could open. */
  waited_ms?: number;
  /** The meters to which the step has added with `task.use`. */
  used?: string[];
  output_omitted?: boolean;
  idempotency_key?: string;
  /** True if the step may run between a failure and its next try. */
  reverses_nothing?: boolean;
  /** True if a replay need not reach the record, such as a step that ran just before its try failed. */
  optional?: boolean;
  /** How many earlier records had been dropped by retries when this one was created. */
  gaps?: number;
  /** For a question, the digest of the output that its enclosing scopes wrote before it. */
  written?: string;
  /** Only in the first record. */
  defaults?: InputDefault[];
  /** Only in the handler's record. It is true if the next attempt must restart the whole stream. */
  is_stream_outdated?: boolean;
  /**
   * The ids that this question had before it was withdrawn and asked again. They cannot be reused, because the server
   * treats them as answered.
   */
  former_ids?: string[];
  /** The id of a steering message. */
  message?: string;
  /** The hash of the capability and the agreement, for a child whose target is an agent's id. */
  variant?: string;
  /**
   * Set for a call with `stream: true`, which copies its child's output. It is a sequence number in the child's stream.
   * Everything up to that number has been copied to the parent's stream and is final there.
   */
  relayed?: number;
  /** The length and the digest of the child's text up to `relayed`. */
  relayed_text?: [number, string];
  /** The sequence number at which the child retracted output that the call had already copied. */
  restart?: number;
  /** The number of the batch in which `task.map` yielded the child's result. */
  pull?: number;
}

/** The path of a field that a typed input's schema has filled in, and the value that the field got. */
export type InputDefault = [path: string[], value: EncodedResult];

/** The fields of `state` that say which library has created a record. They never change. */
export type RecordOrigin = Pick<RecordState, "language" | "format">;

export const OWN_ORIGIN: RecordOrigin = { language: LANGUAGE, format: FORMAT };

function originOf({ language, format }: RecordState = {}): RecordOrigin {
  return { ...(language !== undefined && { language }), ...(format !== undefined && { format }) };
}

/**
 * The stored state of one operation. The manual describes the fields. Never modify a record in place, because a queued
 * request may still refer to it.
 */
export interface StepRecord {
  number: number;
  revision: number;
  key: string;
  kind: RecordKind;
  name: string;
  status: RecordStatus;
  parent?: number | undefined;
  digest?: string | undefined;
  tries?: number;
  attempt?: number;
  started_ms?: number;
  ended_ms?: number | undefined;
  /**
   * `began` is the number of operations that had ended when this operation began. `order` is 1 for the first operation
   * that ended, 2 for the second, and so on.
   */
  began?: number;
  order?: number | undefined;
  question?: string;
  child?: string | undefined;
  event?: number | undefined;
  /** True if a replay did not reach the operation. */
  left_behind?: boolean;
  /** True if the operation completed after a failure, and so may have undone earlier work. */
  cleanup?: boolean;
  error?: unknown;
  /**
   * Says how much output was permanently in the task's stream when this record was sent. `scopes` maps the key of each
   * scope (the handler or a step) to the scope's mark. `at` orders the marks: if several records name the same scope,
   * the one with the highest `at` applies. `marks` is absent until this record's own output is permanently in the
   * stream. `written` has the digest of what each scope wrote before its mark.
   */
  marks?: { at: number; scopes: Record<string, string | null>; written?: Record<string, string> } | undefined;
  state?: RecordState;
  output?: Output[] | undefined;
  result?: unknown;
}

export type RecordChanges = Partial<Omit<StepRecord, "number" | "revision" | "key" | "parent">>;

/** Whether a replay uses the record's outcome instead of running the operation again. */
export const isFinished = (record: StepRecord | undefined): record is StepRecord & { status: "completed" | "caught" } =>
  record?.status === "completed" || record?.status === "caught";

export const isStepOrCall = ({ kind }: StepRecord): boolean => kind === "step" || kind === "call";

/** Whether the record is of a call whose child has failed. Another try would find the same child. */
export const isFailedChild = ({ kind, status, state }: StepRecord): boolean =>
  kind === "call" && (status === "caught" || status === "failed") && !state?.rejected;

export const isOpen = ({ status }: StepRecord): boolean => status === "running" || status === "waiting";

/** Returns a key without its trailing number. Operations of the same name in a scope share this prefix. */
export const keyPrefixOf = (key: string): string => key.slice(0, key.lastIndexOf("#"));

function addTo(index: Map<string, string[]>, name: string, key: string): void {
  const keys = index.get(name);
  if (keys) keys.push(key);
  else index.set(name, [key]);
}

export class Records {
  /**
   * Maps the key of each scope to its mark. The mark is the key of the scope's last operation whose output is
   * permanently in the task's stream.
   */
  readonly marks: Map<string, string>;
  /** For an operation's key, the digest of what its parent wrote before it. A mark of an old format has no entry. */
  readonly writtenBefore = new Map<string, string>();
  #inputDefaults: InputDefault[];
  lastOrder = 0;
  /** The lowest format among the records. The task's message lists have that format. */
  lowestFormat = FORMAT;
  /** The numbers without a record. A retry leaves a gap where it has dropped a record. */
  readonly #gaps: number[] = [];
  readonly #byKey = new Map<string, StepRecord>();
  readonly #byParent = new Map<string, string[]>();
  readonly #byKeyPrefix = new Map<string, string[]>();
  readonly #pending = new Map<string, StepRecord>();
  /**
   * The origins of the records that this attempt has not created, by key. They are kept apart from the records, because
   * an update may replace a record's whole `state`.
   */
  readonly #origins = new Map<string, RecordOrigin>();
  /** `state.gaps` of each stored record, which it keeps when it is written again. */
  readonly #storedGaps = new Map<string, number>();
  #revision = 0;
  #lastNumber = 0;

  /** `stored` must be sorted by record number. */
  constructor(stored: StepRecord[], marks: Record<string, string> = {}) {
    this.marks = new Map(Object.entries(marks));
    this.#inputDefaults = stored.find(({ number }) => number === 1)?.state?.defaults ?? [];

    const keys = new Map(stored.map(({ number, key }) => [number, key]));
    for (const record of stored) {
      this.#add(record, record.parent === undefined ? ROOT : (keys.get(record.parent) ?? ROOT));
      this.setOrigin(record.key, originOf(record.state));
      this.#storedGaps.set(record.key, record.state?.gaps ?? 0);
      this.#revision = Math.max(this.#revision, record.revision);
    }
    for (let number = 1; number < this.#lastNumber; number++) if (!keys.has(number)) this.#gaps.push(number);

    for (const { scopes, written } of stored.flatMap(({ marks }) => marks ?? []).sort((a, b) => a.at - b.at)) {
      for (const [scope, mark] of Object.entries(scopes)) {
        if (mark === null) this.marks.delete(scope);
        else this.marks.set(scope, mark);
        if (mark !== null && written?.[scope] !== undefined) this.writtenBefore.set(mark, written[scope]);
      }
    }
  }

  get size(): number {
    return this.#byKey.size;
  }

  get hasPending(): boolean {
    return this.#pending.size > 0;
  }

  /** The defaults of a typed input. They are sent with the first record, since only records are replayed. */
  get inputDefaults(): InputDefault[] {
    return this.#inputDefaults;
  }

  set inputDefaults(defaults: InputDefault[]) {
    this.#inputDefaults = defaults;
    // A middleware may have run a step already.
    const first = this.#byKey.values().find(({ number }) => number === 1);
    if (first) this.put(first.key, {});
  }

  get(key: string): StepRecord | undefined {
    return this.#byKey.get(key);
  }

  all(): Iterable<StepRecord> {
    return this.#byKey.values();
  }

  /** Returns when the record's work was last written. An operation that runs again counts as the work inside it. */
  revisionOfEffect({ key, status, revision }: StepRecord): number {
    if (status !== "failed" && status !== "pending") return revision;
    const effects = this.inside(key).filter((inner) => this.hasEffect(inner));
    return effects.reduce((highest, inner) => Math.max(highest, this.revisionOfEffect(inner)), 0);
  }

  /** Returns how many earlier records retries have dropped since this one was created. */
  gapsBefore({ attempt, number, state }: StepRecord): number {
    if (attempt !== 0) return 0;
    const gaps = this.#gaps.findLastIndex((gap) => gap < number) + 1;
    return Math.max(0, gaps - (state?.gaps ?? 0));
  }

  formatAt(key: string): number {
    return formatOf(this.#origins.get(key) ?? OWN_ORIGIN);
  }

  setOrigin(key: string, origin: RecordOrigin): void {
    this.#origins.set(key, origin);
    this.lowestFormat = Math.min(this.lowestFormat, formatOf(origin));
  }

  /** The records directly inside a scope. */
  inside(key: string): StepRecord[] {
    return this.#lookUp(this.#byParent.get(key));
  }

  /** Whether a step or a call has completed inside the operation with this key. */
  hasCompletedWork(key: string): boolean {
    const isDone = (inner: StepRecord): boolean => inner.status === "completed" && isStepOrCall(inner);
    return this.inside(key).some((inner) => isDone(inner) || this.hasCompletedWork(inner.key));
  }

  /** Whether the record is of a step, of a call, or of a race's winner that ran only its own code. */
  isWork(record: StepRecord): boolean {
    if (record.kind !== "branch") return isStepOrCall(record);
    return record.status === "completed" && this.inside(record.key).length === 0;
  }

  /** Whether the record, or one inside it, is of work that has or may have had an effect. */
  hasEffect(record: StepRecord): boolean {
    if (this.isWork(record) && !["caught", "failed", "pending"].includes(record.status)) return true;
    return this.inside(record.key).some((inner) => this.hasEffect(inner));
  }

  withKeyPrefix(keyPrefix: string): StepRecord[] {
    return this.#lookUp(this.#byKeyPrefix.get(keyPrefix));
  }

  /** Returns the current marks of these scopes, in the format of a record's `marks` field. */
  marksOf(scopes: string[]): StepRecord["marks"] {
    const entries = scopes.map((scope) => [scope, this.marks.get(scope) ?? null] as const);
    const written: Record<string, string> = {};
    for (const [scope, mark] of entries) {
      const digest = mark === null ? undefined : this.writtenBefore.get(mark);
      if (digest !== undefined) written[scope] = digest;
    }

    const marks = { at: this.#revision + 1, scopes: Object.fromEntries(entries) };
    return Object.keys(written).length > 0 ? { ...marks, written } : marks;
  }

  /**
   * Updates a record, or adds it inside an existing parent record. The change is sent with the next batch of records.
   */
  put(key: string, changes: RecordChanges, parentKey = ROOT): StepRecord {
    const earlier = this.#byKey.get(key);
    const number = key === ROOT ? 0 : this.#lastNumber + 1;
    const parent = parentKey === ROOT ? undefined : this.#byKey.get(parentKey)?.number;
    const identity = earlier ?? { number, key, parent };

    this.#revision += 1;
    const record = { ...identity, ...changes, revision: this.#revision } as StepRecord;
    this.#add(record, parentKey);
    this.#pending.set(key, record);
    return record;
  }

  takePending(): StepRecord[] {
    const pending = [...this.#pending.values()];
    this.#pending.clear();
    return pending.map((record) => {
      const origin = this.#origins.get(record.key) ?? OWN_ORIGIN;
      const defaults = record.number === 1 && this.#inputDefaults.length > 0 && { defaults: this.#inputDefaults };
      const gaps = this.#storedGaps.get(record.key) ?? this.#gaps.length;
      return { ...record, state: { ...record.state, ...origin, ...defaults, ...(gaps > 0 && { gaps }) } };
    });
  }

  #add(record: StepRecord, parentKey: string): void {
    const { key, number, order = 0 } = record;
    if (key !== ROOT && !this.#byKey.has(key)) {
      addTo(this.#byParent, parentKey, key);
      addTo(this.#byKeyPrefix, keyPrefixOf(key), key);
    }
    this.#byKey.set(key, record);
    this.#lastNumber = Math.max(this.#lastNumber, number);
    this.lastOrder = Math.max(this.lastOrder, order);
  }

  #lookUp(keys: string[] = []): StepRecord[] {
    return keys.flatMap((key) => this.#byKey.get(key) ?? []);
  }
}

/** A line of the handler's log, as it is sent. */
export type LogLine = Fields;
