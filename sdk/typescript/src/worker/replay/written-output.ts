// Checks that the output which a replay drops is the output that readers have. It does no I/O.
//
// Each mark is stored with a digest of what its scope wrote before the mark. If a replay has written something else by
// then, the stream is *outdated*. The next attempt makes readers discard all output, and sends it again.
//
// A person may have answered a question because of the output before it. So a question's record has a digest too, and a
// replay that differs from it stops. A replay does not enter a finished step, so the steps around the question have
// such digests as well.

import { ReplayDiverged } from "../errors.js";
import { digest, sortedJson, TextDigest } from "./digests.js";
import type { Output } from "./outbox.js";
import { isFinished, type Records, ROOT, type StepRecord } from "./records.js";
import type { Scope } from "./scope.js";

/** The handler may split the same text differently in each run, so text counts without its part. */
function contentOf(output: Output): string {
  if (output.type === undefined) return String(output.chunk.content);
  if (output.type === "text" || output.type === "reasoning") return output.text ?? "";
  // Only live readers get a transient part.
  return output.type === "data" && output.transient ? "" : sortedJson(output);
}

function otherOutput(name: string): ReplayDiverged {
  return new ReplayDiverged(
    `the output before '${name}' differs from what the person who was asked saw. If the output can vary, as a ` +
      "model's response does, produce it in a step of its own",
    name,
  );
}

const writtenBefore = ({ path }: Scope): string => digest(path.slice(0, -1).map(({ writtenDigest }) => writtenDigest));

/** Stores the digests for a question and the steps around it. A replay enters a race, so a race needs none. */
function coverPath({ path }: Scope): void {
  for (const outer of path.slice(1)) {
    if (outer.operation.kind !== "race") outer.state.written = writtenBefore(outer);
  }
}

export class WrittenOutput {
  readonly #records: Records;
  readonly #idReplacement: [string, string] | undefined;
  /** Whether this replay has dropped output that readers do not have. */
  #hasUnseenOutput = false;

  /** In a retry, `idReplacement` has the task's id and its work id. Output that differs only in those is the same. */
  constructor(records: Records, idReplacement: [string, string] | undefined) {
    this.#records = records;
    this.#idReplacement = idReplacement;

    // An attempt may have died between storing a failure and going on. A retry (attempt 0) has a new stream.
    const hasInvalidText = ({ status, attempt, state }: StepRecord): unknown =>
      status === "caught" && attempt && state?.has_invalid_text;
    if (Iterator.from(records.all()).some(hasInvalidText)) this.markOutdated();
  }

  get isOutdated(): boolean {
    return this.#records.get(ROOT)?.state?.is_stream_outdated ?? false;
  }

  noteWrite(scope: Scope, output: Output): void {
    const content = contentOf(output);
    if (!content) return;
    scope.written ??= new TextDigest();
    scope.written.add(this.#idReplacement ? content.replaceAll(...this.#idReplacement) : content);
  }

  /** Call this when an operation has got its key. The parent stops replaying once it has reached its mark. */
  noteOperation(parent: Scope, scope: Scope): void {
    const written = parent.writtenDigest;
    const expected = this.#writtenBeforeMark(parent);
    this.#records.writtenBefore.set(scope.key, written);
    if (!parent.isReplaying) return;

    if (scope.key === this.#records.marks.get(parent.key)) {
      parent.isReplaying = false;
      if (expected !== undefined && expected !== written) this.#noteUnseenOutput();
    } else if (expected === written && scope.operation.kind && !this.#records.get(scope.key)) {
      // Changed code has put a new operation in the mark's place.
      parent.isReplaying = false;
    }
  }

  /** Call this if a scope will not reach its mark. */
  settleMark(scope: Scope): void {
    if (!scope.isReplaying) return;
    const expected = this.#writtenBeforeMark(scope);
    const hasChanged = expected === undefined ? scope.hasDropped : expected !== scope.writtenDigest;
    if (hasChanged) this.#noteUnseenOutput();
  }

  /**
   * Notes what was written before a question. Returns true if the stream must restart before the question is asked.
   * Throws if the question was asked after other output, or if the restart would repeat a step around the question.
   */
  checkQuestion(scope: Scope, record: StepRecord | undefined, unrepeatableSteps: Set<Scope>): boolean {
    if (record?.status === "waiting" || isFinished(record)) {
      this.checkSeen(scope, record);
      return false;
    }

    const enclosing = scope.path.slice(0, -1);
    for (const outer of enclosing) this.settleMark(outer);
    if (this.#hasUnseenOutput && enclosing.some((outer) => unrepeatableSteps.has(outer)))
      throw otherOutput(scope.label);
    coverPath(scope);
    return this.#hasUnseenOutput;
  }

  /** Throws if the recorded question, or one inside the recorded step, was asked after other output. */
  checkSeen(scope: Scope, { name, state }: StepRecord): void {
    if (!state?.written) return;
    if (state.written !== writtenBefore(scope)) throw otherOutput(name);
    coverPath(scope);
  }

  /**
   * Outdates the stream if a failed try has left final output, and returns whether it has done so. The next try may
   * write something else. Once that try has begun, a restart would repeat its work, so the try could ask no question.
   */
  restartBeforeNextTry(step: Scope, unrepeatableSteps: Set<Scope>): boolean {
    const records = this.#records;
    const leavesOutput = ([key, mark]: [string, string]): unknown =>
      `${key}/`.startsWith(`${step.key}/`) && !isFinished(records.get(key)) && records.writtenBefore.get(mark);
    if (!records.marks.entries().some(leavesOutput)) return false;
    if (step.path.some((outer) => unrepeatableSteps.has(outer))) return false;
    this.markOutdated();
    return true;
  }

  markOutdated(): void {
    if (!this.isOutdated) this.#putHandlerRecord(true);
  }

  /** Removes from the records whatever says that output is in the stream. Returns the changed records. */
  forgetStream(): StepRecord[] {
    const records = this.#records;
    records.marks.clear();
    for (const {
      key,
      marks,
      state: { final, relayed, relayed_text, has_invalid_text, ...state } = {},
    } of records.all()) {
      if (marks || final || relayed || relayed_text || has_invalid_text) records.put(key, { marks: undefined, state });
    }
    return records.takePending();
  }

  /** Returns the record to store together with the stream's restart. */
  markCurrent(): StepRecord[] {
    this.#putHandlerRecord(false);
    return this.#records.takePending();
  }

  #noteUnseenOutput(): void {
    this.#hasUnseenOutput = true;
    this.markOutdated();
  }

  #writtenBeforeMark({ key }: Scope): string | undefined {
    return this.#records.writtenBefore.get(this.#records.marks.get(key) ?? ROOT);
  }

  #putHandlerRecord(isOutdated: boolean): void {
    const state = isOutdated ? { is_stream_outdated: true } : {};
    this.#records.put(ROOT, { kind: "handler", name: "", status: "running", state });
  }
}
