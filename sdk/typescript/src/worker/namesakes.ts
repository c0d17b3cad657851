// Decides which record belongs to which of the operations that share a name within a scope. It does no I/O.
//
// While they begin in a fixed order, the nth gets the nth record, whatever its arguments are. Once the order is known to
// vary, an operation gets the record with its own arguments, or a new one.

import { ReplayDiverged } from "./errors.js";
import type { State, StepRecord } from "./records.js";

/** Begins the digest of arguments that do not tell all: there are none, or some cannot be compared. */
export const PARTIAL = "?";

export class Namesakes {
  /** Whether one began, after other work, while another was open. That order need not come again. */
  #isUnordered: boolean;
  /** Whether one has found its arguments at another place. */
  #isReordered = false;
  /** Whether one has taken its place's record in spite of other arguments. */
  #isNumbered = false;
  /** Whether each began right after another operation, and while no namesake was open. */
  #isSequential = true;
  /** The name of an effect that has found no record, and so was paid or sent in this attempt. */
  #newEffect = "";
  /** Whether one of the records began before the one before it had ended. */
  readonly #hasOverlapped: boolean;
  readonly #recorded: Map<string, StepRecord>;
  readonly #byDigest = new Map<string, StepRecord[]>();
  readonly #taken = new Set<string>();
  /** The digests of the records that were taken in spite of other arguments or of another place. None may come again. */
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
      if (record.digest && !this.#byDigest.get(record.digest)?.push(record))
        this.#byDigest.set(record.digest, [record]);
    }
  }

  /** Whether an operation whose arguments differ from its place's record can be given a key without waiting. */
  get isDecided(): boolean {
    return this.#isUnordered || this.#isReordered || this.#isNumbered;
  }

  /** Returns the operation's place. `isAnchored`: it begins right after another operation has begun or ended. */
  begin(isAnchored: boolean, digest?: string): number {
    this.#isUnordered ||= this.#open > 0 && !isAnchored;
    this.#isSequential &&= this.#open === 0 && isAnchored;
    this.#open += 1;
    if (digest) this.#calls.set(digest, (this.#calls.get(digest) ?? 0) + 1);
    return (this.#count += 1);
  }

  end(): void {
    this.#open -= 1;
  }

  /** What a replay has to know of the operations so far. */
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

  /** An older library stored no variant, so its records are only numbered. */
  keyByVariant(place: number, variant: string): string {
    const own = this.#atPlace(place);
    if (own && (own.state?.variant ?? variant) === variant) return this.#take(own.key);
    for (const { key, state } of this.#recorded.values())
      if (state?.variant === variant && !this.#taken.has(key)) return this.#take(key);
    return this.#newKey(place);
  }

  /** For sleeps, whose durations are often computed from the clock. So they tell apart only those that overlap. */
  keyByDigestOrPlace(place: number, digest: string): string {
    const match = !this.#hasOverlapped || this.#atPlace(place)?.digest === digest ? undefined : this.#match(digest);
    return match ? this.#take(match.key) : this.keyByPlace(place);
  }

  /** Nothing if that depends on whether others begin meanwhile. Once the caller has waited for them, it says so. */
  keyOfStep(
    place: number,
    digest: string,
    name: string,
    hasWaited: boolean,
    isInterchangeable = false,
  ): string | undefined {
    const own = this.#atPlace(place);
    // A checkpoint has no digests.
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

  /** Like `keyOfStep`, for a charge or a message. Equal ones may take each other's records. */
  keyOfEffect(place: number, digest: string, name: string, hasWaited: boolean): string | undefined {
    let own = this.#atPlace(place);
    const match = own?.digest === digest ? own : this.#match(digest);
    if (match) {
      this.#isReordered ||= match !== own;
      return this.#take(match.key);
    }
    // In sequential code, a match at another place was an accident, and has left another record over.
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

  /** A new effect beside a completed one that nothing has claimed may be the same one with other arguments. */
  checkEffects(): void {
    if (this.#newEffect && this.#untaken().some(({ status }) => status === "completed"))
      throw repeated(this.#newEffect, "may have repeated");
  }

  #untaken(): StepRecord[] {
    return [...this.#recorded.values()].filter(({ key }) => !this.#taken.has(key));
  }

  #keyInAnyOrder(place: number, digest: string, name: string, isInterchangeable: boolean): string {
    const alike = this.#byDigest.get(digest)?.length ?? 0;
    const match = this.#match(digest);
    // Even equal arguments do not tell all, since the function may be a closure.
    if (!isInterchangeable && (alike > 1 || Number(this.#calls.get(digest)) > 1) && this.#byDigest.has(digest))
      throw diverged(name, "can start in any order, and a replay cannot distinguish them by their arguments");
    return match ? this.#take(match.key) : this.#newKey(place);
  }

  #atPlace(place: number): StepRecord | undefined {
    const key = `${this.stem}#${place}`;
    return this.#taken.has(key) ? undefined : this.#recorded.get(key);
  }

  /** The first record with this digest that is not taken. */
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
