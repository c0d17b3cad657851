// Matches operations that have the same name within one scope to their stored records. It does no I/O.
//
// As long as the operations start in a fixed order, the nth operation gets the nth record, whatever its arguments are.
// Once the order is known to vary, an operation gets the record with the same digest (the hash of its arguments), or a
// new record. An effect is a step that pays or sends something, and so must never be repeated.

import { ReplayDiverged } from "./errors.js";
import type { State, StepRecord } from "./records.js";

/** The prefix of a digest that does not identify a step, because it has no arguments or some cannot be compared. */
export const PARTIAL = "?";

export class Namesakes {
  /**
   * Whether an operation started at a nondeterministic time while another was open. A replay may then see another
   * order.
   */
  #isUnordered: boolean;
  /** Whether an operation has found its arguments in a record at a different position. */
  #isReordered = false;
  /** Whether an operation has taken the record at its position although the arguments differed. */
  #isNumbered = false;
  /** Whether every operation started directly after another operation, and while no other one of this name was open. */
  #isSequential = true;
  /** The name of an effect that matched no record, and was therefore paid or sent in this attempt. */
  #newEffect = "";
  /** Whether any recorded operation started before the previous one had ended. */
  readonly #hasOverlapped: boolean;
  readonly #recorded: Map<string, StepRecord>;
  readonly #byDigest = new Map<string, StepRecord[]>();
  readonly #taken = new Set<string>();
  /**
   * The digests of records that were matched despite different arguments or a different position. If such a digest
   * comes again, the match was wrong.
   */
  readonly #overruled = new Set<string>();
  readonly #calls = new Map<string, number>();
  #count = 0;
  #open = 0;
  #highest = 0;

  constructor(
    readonly stem: string,
    recorded: StepRecord[],
  ) {
    this.#recorded = new Map(recorded.map((record) => [record.key, record]));
    this.#isUnordered = recorded.some(({ state }) => state?.unordered);
    this.#hasOverlapped = recorded
      .slice(1)
      .some(({ began = 0 }, place) => began < (recorded[place]?.order ?? Infinity));

    for (const record of recorded) {
      this.#highest = Math.max(this.#highest, Number(record.key.slice(stem.length + 1)) || 0);
      if (!record.digest) continue;

      const sameDigest = this.#byDigest.get(record.digest) ?? [];
      sameDigest.push(record);
      this.#byDigest.set(record.digest, sameDigest);
    }
  }

  /** Whether an operation whose arguments differ from the record at its position can get a key without waiting. */
  get isDecided(): boolean {
    return this.#isUnordered || this.#isReordered || this.#isNumbered;
  }

  /**
   * Registers an operation and returns its position, counted from 1. Its start is deterministic if it directly follows
   * the start or end of another operation.
   */
  begin(isAnchored: boolean, digest?: string): number {
    this.#isUnordered ||= this.#open > 0 && !isAnchored;
    this.#isSequential &&= this.#open === 0 && isAnchored;
    this.#open += 1;
    if (digest) this.#calls.set(digest, (this.#calls.get(digest) ?? 0) + 1);
    this.#count += 1;
    return this.#count;
  }

  end(): void {
    this.#open -= 1;
  }

  /** Returns the facts about this group that an operation's record stores for a replay. */
  state(digest: string): State {
    return {
      ...(this.#isUnordered && { unordered: true }),
      ...(Number(this.#calls.get(digest)) > 1 && { repeated: true }),
    };
  }

  keyByPlace(place: number): string {
    const key = `${this.stem}#${place}`;
    return this.#taken.has(key) ? this.#newKey(place) : this.#take(key);
  }

  /**
   * Matches a call by its variant (the hash of its capability and agreement). Records of an older library have no
   * variant, and match by position.
   */
  keyByVariant(place: number, variant: string): string {
    const own = this.#atPlace(place);
    if (own && (own.state?.variant ?? variant) === variant) return this.#take(own.key);
    for (const { key, state } of this.#recorded.values()) {
      if (state?.variant === variant && !this.#taken.has(key)) return this.#take(key);
    }
    return this.#newKey(place);
  }

  /**
   * Matches a sleep. Durations are often computed from the clock, so they are compared only if sleeps have overlapped.
   */
  keyByDigestOrPlace(place: number, digest: string): string {
    if (this.#hasOverlapped && this.#atPlace(place)?.digest !== digest) {
      const match = this.#match(digest);
      if (match) return this.#take(match.key);
    }
    return this.keyByPlace(place);
  }

  /**
   * Matches a step. Returns `undefined` if the match depends on whether more steps of this name start. The caller then
   * waits for them, and calls again with `hasWaited`.
   */
  keyOfStep(
    place: number,
    digest: string,
    name: string,
    hasWaited: boolean,
    isInterchangeable = false,
  ): string | undefined {
    const own = this.#atPlace(place);
    // Records that were imported from an older library's checkpoint have no digest.
    if (own && own.digest === undefined) return this.#take(own.key);
    if (this.#overruled.has(digest)) throw diverged(name, "started in a different order than in an earlier attempt");
    if (this.#isUnordered) return this.#keyInAnyOrder(place, digest, name, isInterchangeable);
    if (own?.digest === digest) return this.#take(own.key);

    const match = this.#match(digest);
    if (match && !match.state?.repeated) {
      this.#isReordered = true;
      this.#overruled.add(digest);
      return this.#take(match.key);
    }

    if (!own || this.#isReordered) return this.#newKey(place);
    if (!hasWaited && !this.#isNumbered) return undefined;
    this.#isNumbered = true;
    if (own.digest && !this.#calls.has(own.digest)) this.#overruled.add(own.digest);
    return this.#take(own.key);
  }

  /** Like `keyOfStep`, but for a charge or a message. Effects with equal arguments may take each other's records. */
  keyOfEffect(place: number, digest: string, name: string, hasWaited: boolean): string | undefined {
    let own = this.#atPlace(place);
    const match = own?.digest === digest ? own : this.#match(digest);
    if (match) {
      this.#isReordered ||= match !== own;
      return this.#take(match.key);
    }

    // In sequential code, an earlier match at another position was a coincidence, and has left a record unmatched.
    if (this.#isSequential && this.#taken.has(`${this.stem}#${place}`)) [own] = this.#untaken();
    if (own && !this.#isUnordered && (this.#isSequential || !this.#isReordered)) {
      if (!hasWaited && !this.isDecided) return undefined;
      this.#isNumbered = true;
      this.#overruled.add(own.digest ?? "");
      return this.#take(own.key);
    }

    if (this.#overruled.has(digest)) throw repeated(name, "would repeat");
    this.#newEffect = name;
    return this.#newKey(place);
  }

  /**
   * Throws if this attempt ran a new effect while a completed record stayed unmatched. The two may be the same effect
   * with different arguments.
   */
  checkEffects(): void {
    if (this.#newEffect && this.#untaken().some(({ status }) => status === "completed")) {
      throw repeated(this.#newEffect, "may have repeated");
    }
  }

  #untaken(): StepRecord[] {
    return [...this.#recorded.values()].filter(({ key }) => !this.#taken.has(key));
  }

  #keyInAnyOrder(place: number, digest: string, name: string, isInterchangeable: boolean): string {
    const alike = this.#byDigest.get(digest)?.length ?? 0;
    const match = this.#match(digest);
    // Equal arguments do not prove that two steps are the same, because their functions may be different closures.
    if (!isInterchangeable && (alike > 1 || Number(this.#calls.get(digest)) > 1) && this.#byDigest.has(digest)) {
      throw diverged(name, "can start in any order, and a replay cannot distinguish them by their arguments");
    }
    return match ? this.#take(match.key) : this.#newKey(place);
  }

  #atPlace(place: number): StepRecord | undefined {
    const key = `${this.stem}#${place}`;
    return this.#taken.has(key) ? undefined : this.#recorded.get(key);
  }

  /** Returns the first unmatched record with this digest. */
  #match(digest: string): StepRecord | undefined {
    const alike = this.#byDigest.get(digest) ?? [];
    while (alike[0] && this.#taken.has(alike[0].key)) alike.shift();
    return alike[0];
  }

  #newKey(place: number): string {
    const key = `${this.stem}#${place}`;
    if (!this.#taken.has(key) && !this.#recorded.has(key)) return this.#take(key);
    this.#highest = Math.max(this.#highest, this.#count) + 1;
    return this.#take(`${this.stem}#${this.#highest}`);
  }

  #take(key: string): string {
    this.#taken.add(key);
    return key;
  }
}

function diverged(name: string, what: string): ReplayDiverged {
  return new ReplayDiverged(
    `the steps named '${name}' ${what}: give each step an id, or pass each step different arguments`,
  );
}

function repeated(name: string, what: string): ReplayDiverged {
  return new ReplayDiverged(
    `'${name}' ${what} a call from an earlier attempt, because the arguments or the order of the calls ` +
      "changed. If an argument can vary, compute it in a step. If you use Promise.all(), wrap each " +
      "parallel branch in a step that has an id",
  );
}
