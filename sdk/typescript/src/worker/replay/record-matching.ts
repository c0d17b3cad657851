// Matches operations to their records, which store the outcomes from earlier attempts. Each matcher handles the
// operations that have the same name and the same enclosing scope (the handler or a step). It does no I/O.
//
// As long as the operations start in a fixed order, the nth operation gets the nth record, whatever its arguments are.
// But parallel operations may start in a different order in each attempt. Once the matcher has seen that happen, it
// gives each operation the record with the same digest (the hash of its arguments). If there is no such record, the
// operation gets a new one.

import { isConverted } from "../../old-records/checkpoints.js";
import { fitsAnyVariant } from "../../old-records/variants.js";
import { ReplayDiverged } from "../errors.js";
import type { RecordState, StepRecord } from "./records.js";

/**
 * A digest (the hash of a step's arguments) starts with this prefix if the step has no arguments, or if some could not
 * be hashed. Different steps may then have the same digest.
 */
export const PARTIAL = "?";

export class RecordMatcher {
  /**
   * Whether the operations may start in a different order in a replay. The flag is set when two operations of the same
   * name overlap, and the later one started after a delay of unknown length, such as I/O.
   */
  isUnordered: boolean;
  /** Whether an operation has found its arguments in a record at a different position. */
  #isReordered = false;
  /** Whether an operation has taken the record at its position although the arguments differed. */
  #hasMatchedByPosition = false;
  /**
   * Set if an effect (a step that pays or sends something) matched no record, and so really ran in this attempt. The
   * value is the effect's name.
   */
  #newEffect = "";
  /** Whether any recorded operation started before the previous one had ended. */
  readonly #hasOverlapped: boolean;
  readonly #recordsByKey: Map<string, StepRecord>;
  readonly #byDigest = new Map<string, StepRecord[]>();
  readonly #takenKeys = new Set<string>();
  /**
   * A match is only a guess if the operation differs from the record in its arguments or its position. This set holds
   * the digests (argument hashes) of the records that were matched in that way. If a later operation has one of these
   * digests, the record may belong to that operation instead, so the guess cannot be trusted.
   */
  readonly #suspectDigests = new Set<string>();
  readonly #countByDigest = new Map<string, number>();
  #startedCount = 0;
  #openCount = 0;
  #highestNumber = 0;

  constructor(
    readonly keyPrefix: string,
    recorded: StepRecord[],
  ) {
    this.#recordsByKey = new Map(recorded.map((record) => [record.key, record]));
    this.isUnordered = recorded.some(({ state }) => state?.unordered);
    this.#hasOverlapped = recorded
      .slice(1)
      .some(({ began = 0 }, position) => began < (recorded[position]?.order ?? Infinity));

    for (const record of recorded) {
      this.#highestNumber = Math.max(this.#highestNumber, Number(record.key.slice(keyPrefix.length + 1)) || 0);
      if (!record.digest) continue;

      const sameDigest = this.#byDigest.get(record.digest) ?? [];
      sameDigest.push(record);
      this.#byDigest.set(record.digest, sameDigest);
    }
  }

  /**
   * Whether the matcher already knows how to handle an operation whose arguments differ from the expected record's. If
   * not, such an operation must first wait for others of the same name to start.
   */
  get isDecided(): boolean {
    return this.isUnordered || this.#isReordered || this.#hasMatchedByPosition;
  }

  /**
   * Registers an operation and returns its position, counted from 1. `isStartDeterministic` is true if the operation
   * directly follows the start or end of another operation.
   */
  begin(isStartDeterministic: boolean, digest?: string): number {
    this.isUnordered ||= this.#openCount > 0 && !isStartDeterministic;
    this.#openCount += 1;
    if (digest) this.#countByDigest.set(digest, (this.#countByDigest.get(digest) ?? 0) + 1);
    this.#startedCount += 1;
    return this.#startedCount;
  }

  end(): void {
    this.#openCount -= 1;
  }

  /**
   * Returns the flags that an operation's record must store, so that a replay knows whether it can trust positions and
   * digests.
   */
  state(digest: string): RecordState {
    return {
      ...(this.isUnordered && { unordered: true }),
      ...(Number(this.#countByDigest.get(digest)) > 1 && { repeated: true }),
    };
  }

  keyByPosition(position: number): string {
    const key = `${this.keyPrefix}#${position}`;
    return this.#takenKeys.has(key) ? this.#newKey(position) : this.#take(key);
  }

  /**
   * Returns the record key for a call. `variant` is a hash of the call's capability and agreement, and the call gets a
   * record with the same hash.
   */
  keyByVariant(position: number, variant: string): string {
    const recordAtPosition = this.#recordAt(position);
    if (recordAtPosition && (recordAtPosition.state?.variant === variant || fitsAnyVariant(recordAtPosition))) {
      return this.#take(recordAtPosition.key);
    }
    for (const { key, state } of this.#recordsByKey.values()) {
      if (state?.variant === variant && !this.#takenKeys.has(key)) return this.#take(key);
    }
    return this.#newKey(position);
  }

  /**
   * Returns the record key for a sleep, whose `digest` is its duration. A duration is often computed from the current
   * time, and then differs in each attempt. Sleeps are therefore matched by position. Durations are compared only if
   * the recorded sleeps ran in parallel.
   */
  keyByDigestOrPosition(position: number, digest: string): string {
    if (this.#hasOverlapped && this.#recordAt(position)?.digest !== digest) {
      const match = this.#match(digest);
      if (match) return this.#take(match.key);
    }
    return this.keyByPosition(position);
  }

  /**
   * Returns the record key for a step. `digest` is the hash of the step's arguments. The first choice is the record at
   * the step's position, if it has the same digest. The second choice is any other record with that digest.
   *
   * If no record has the digest, either the step's arguments have changed or the steps start in a varying order. The
   * method then returns `undefined`. The caller waits to see whether more steps of this name start, and calls again
   * with `hasWaited` set.
   */
  keyOfStep(
    position: number,
    digest: string,
    name: string,
    hasWaited: boolean,
    isInterchangeable = false,
  ): string | undefined {
    const recordAtPosition = this.#recordAt(position);
    if (recordAtPosition && isConverted(recordAtPosition)) return this.#take(recordAtPosition.key);
    if (this.#suspectDigests.has(digest)) {
      throw orderError(name, "started in a different order than in an earlier attempt");
    }
    if (this.isUnordered) return this.#keyInAnyOrder(position, digest, name, isInterchangeable);
    if (recordAtPosition?.digest === digest) return this.#take(recordAtPosition.key);

    const match = this.#match(digest);
    // A record at another position has this step's arguments. Its `repeated` flag is unset, so no other step had the
    // same arguments. Assume that the record belongs to this step, and that the order of the steps has changed.
    if (match && !match.state?.repeated) {
      this.#isReordered = true;
      this.#suspectDigests.add(digest);
      return this.#take(match.key);
    }

    if (!recordAtPosition || this.#isReordered) return this.#newKey(position);
    if (!hasWaited && !this.#hasMatchedByPosition) return undefined;
    this.#hasMatchedByPosition = true;
    if (recordAtPosition.digest && !this.#countByDigest.has(recordAtPosition.digest)) {
      this.#suspectDigests.add(recordAtPosition.digest);
    }
    return this.#take(recordAtPosition.key);
  }

  /** Like `keyOfStep`, but for a charge or a message. Effects with equal arguments may take each other's records. */
  keyOfEffect(position: number, digest: string, name: string, hasWaited: boolean): string | undefined {
    const recordAtPosition = this.#recordAt(position);
    const match = recordAtPosition?.digest === digest ? recordAtPosition : this.#match(digest);
    if (match) {
      this.#isReordered ||= match !== recordAtPosition;
      return this.#take(match.key);
    }

    // No record has these arguments, but the order can be trusted. An unfinished record then keeps its idempotency
    // key. With a finished one, the caller checks whether the arguments may differ.
    if (recordAtPosition && !this.isUnordered && !this.#isReordered) {
      if (!hasWaited && !this.isDecided) return undefined;
      this.#hasMatchedByPosition = true;
      this.#suspectDigests.add(recordAtPosition.digest ?? "");
      return this.#take(recordAtPosition.key);
    }

    if (this.#suspectDigests.has(digest)) throw repeatedEffectError(name, "would repeat");
    this.#newEffect = name;
    return this.#newKey(position);
  }

  /**
   * Throws if this attempt ran a new effect while a completed record stayed unmatched. The new effect may have repeated
   * the recorded effect with different arguments.
   */
  checkEffects(): void {
    if (this.#newEffect && this.unmatchedEffects().length > 0) {
      throw repeatedEffectError(this.#newEffect, "may have repeated");
    }
  }

  /** Returns the completed records that a new charge or message of this attempt may duplicate. */
  unmatchedEffects(): StepRecord[] {
    if (!this.#newEffect) return [];
    return [...this.#recordsByKey.values()].filter(
      ({ key, status }) => status === "completed" && !this.#takenKeys.has(key),
    );
  }

  #keyInAnyOrder(position: number, digest: string, name: string, isInterchangeable: boolean): string {
    const recordCount = this.#byDigest.get(digest)?.length ?? 0;
    const match = this.#match(digest);
    // If several steps have the same arguments, there is no safe way to match them. They may still do different things,
    // because their functions may be different closures.
    if (
      !isInterchangeable &&
      (recordCount > 1 || Number(this.#countByDigest.get(digest)) > 1) &&
      this.#byDigest.has(digest)
    ) {
      throw orderError(name, "can start in any order, and a replay cannot distinguish them by their arguments");
    }
    return match ? this.#take(match.key) : this.#newKey(position);
  }

  #recordAt(position: number): StepRecord | undefined {
    const key = `${this.keyPrefix}#${position}`;
    return this.#takenKeys.has(key) ? undefined : this.#recordsByKey.get(key);
  }

  /** Returns the first unmatched record with this digest. */
  #match(digest: string): StepRecord | undefined {
    const withDigest = this.#byDigest.get(digest) ?? [];
    while (withDigest[0] && this.#takenKeys.has(withDigest[0].key)) withDigest.shift();
    return withDigest[0];
  }

  #newKey(position: number): string {
    const key = `${this.keyPrefix}#${position}`;
    if (!this.#takenKeys.has(key) && !this.#recordsByKey.has(key)) return this.#take(key);
    this.#highestNumber = Math.max(this.#highestNumber, this.#startedCount) + 1;
    return this.#take(`${this.keyPrefix}#${this.#highestNumber}`);
  }

  #take(key: string): string {
    this.#takenKeys.add(key);
    return key;
  }
}

function orderError(name: string, problem: string): ReplayDiverged {
  return new ReplayDiverged(
    `the steps named '${name}' ${problem}: give each step an id, or pass each step different arguments`,
    name,
  );
}

export const changedEffectError = (name: string): ReplayDiverged => repeatedEffectError(name, "would replace");

function repeatedEffectError(name: string, problem: string): ReplayDiverged {
  return new ReplayDiverged(
    `'${name}' ${problem} a call from an earlier attempt, because the arguments or the order of the calls ` +
      "changed. If an argument can vary, compute it in a step. If you use Promise.all(), wrap each " +
      "parallel branch in a step that has an id",
    name,
  );
}
