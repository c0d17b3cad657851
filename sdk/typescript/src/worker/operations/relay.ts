// Copies a child task's output into its parent's stream exactly once, for a call with `stream: true`.
//
// Unfinished output can be removed from a stream again, which is called retracting it. A `step` part makes all earlier
// output final, so that it can no longer be retracted. Whenever the child writes a `step` part, the parent writes one
// too. The parent also stores its position in the child's stream, as `relayed` in the call's record. A replay reads the
// child's stream again, and copies only what follows that position.
//
// If the child retracts output that has already been copied, the parent must retract it too. Only a new attempt can do
// that, so the parent task is then released from its worker (parked) and replayed.

import { pathOf } from "../../client/http/api.js";
import { Unavailable } from "../../client/errors.js";
import type { StreamEvent } from "../../client/tasks/task-handle.js";
import type { TaskView } from "../../client/values.js";
import { type Attempt, warn } from "../attempt/attempt.js";
import { ChildStream } from "../replay/child-stream.js";
import { append } from "../replay/outbox.js";
import type { Scope } from "../replay/scope.js";

/**
 * After this much silence, the call checks whether its child is still running. Later checks use the longer interval.
 */
const FIRST_SILENCE_MS = 1_000;
const SILENCE_MS = 5_000;
/**
 * A task leaves the worker if its child is silent for this long, and the server wakes the task when the child writes
 * again. Leaving restarts the copied output, so the task stays longer if the worker has free slots.
 */
const SILENCE_MS_IF_FULL = 5_000;
const SILENCE_MS_MAX = 60_000;

export class Relay {
  readonly #attempt: Attempt;
  readonly #scope: Scope;
  readonly #childId: string;
  readonly #stream: ChildStream;
  readonly #closing = new AbortController();
  readonly #silenceTimer: NodeJS.Timeout;
  #isReading = false;
  #isChildActive = true;
  #lastChunkAt = performance.now();
  #lastCheckAt = -Infinity;
  /** The sequence number of the child's last `step` part that has been handled. */
  #stepSeq: number;

  constructor(attempt: Attempt, scope: Scope, child: string) {
    const { relayed = 0, restart = 0 } = scope.state;
    this.#attempt = attempt;
    this.#scope = scope;
    this.#childId = child;
    this.#stream = new ChildStream(child, relayed, restart);
    this.#stepSeq = relayed;
    this.#silenceTimer = setInterval(() => this.#inBackground(() => this.#onSilence()), FIRST_SILENCE_MS);
  }

  /**
   * Copies output until the child has ended. While the handler has parallel branches, the method copies nothing and
   * only waits, like an ordinary call.
   */
  async follow(): Promise<void> {
    const attempt = this.#attempt;
    const hasEnded = (): unknown => attempt.outcomes.child(this.#childId);
    // The child's outcome arrives a moment after the end of its stream. Parking in between would take back the
    // copied output, and the next attempt would copy it again.
    const keepsSlot = (): boolean => this.#isChildActive && this.#maySend;
    if (this.#maySend) this.#startReading();
    while (!hasEnded()) {
      await attempt.wait(this.#scope, { children: [this.#childId], keepsSlot }, () => hasEnded() || this.#hasWork);
      if (this.#hasWork) await this.#forward();
    }
  }

  /**
   * Copies the remaining output after the child has ended. That output becomes final when the call's end is committed.
   */
  async drain(): Promise<void> {
    this.#startReading();
    await this.#attempt.until(this.#scope, () => this.#stream.hasEnded);
    if (this.#stream.restartSeq !== undefined) this.#retract(this.#stream.restartSeq);
    this.#write();
  }

  close(): void {
    clearInterval(this.#silenceTimer);
    this.#closing.abort();
  }

  // False while the handler runs parallel branches, whose output must not be interleaved.
  get #maySend(): boolean {
    return this.#attempt.replay.maySend(this.#scope);
  }

  // `restartSeq` is set if the child has retracted output that was already copied. `isCurrent` is true once the reader
  // has caught up with the child's stream. `stepSeq` is the sequence number of the child's latest `step` part.
  get #hasWork(): boolean {
    const { restartSeq, isCurrent, hasParts, stepSeq } = this.#stream;
    const hasOutput = isCurrent && this.#maySend && (hasParts || stepSeq > this.#stepSeq);
    return restartSeq !== undefined || hasOutput || this.#isDeadlocked;
  }

  /** Whether another branch waits for this call's commit, while the child waits for this task's slot. */
  get #isDeadlocked(): boolean {
    const { children, hasBlockedCommits } = this.#attempt;
    return !this.#isChildActive && children.areBlocked && this.#scope.unfinished.length > 0 && hasBlockedCommits;
  }

  async #forward(): Promise<void> {
    const { restartSeq, stepSeq } = this.#stream;
    if (restartSeq !== undefined) return this.#retract(restartSeq);
    if (stepSeq <= this.#stepSeq) {
      this.#write();
      if (this.#isDeadlocked) await this.#makeFinal(this.#stream.takenSeq);
      return;
    }

    this.#stepSeq = stepSeq;
    this.#write(stepSeq);
    if (this.#scope.unfinished.length > 0) await this.#makeFinal(stepSeq);
  }

  /** Makes the copy final, up to the child's chunk with this sequence number. */
  async #makeFinal(seq: number): Promise<void> {
    this.#stream.finalSeq = seq;
    this.#scope.state.relayed = seq;
    this.#scope.state.relayed_text = this.#stream.takenText;
    await this.#attempt.commitWaiting(this.#scope, {});
  }

  #write(lastSeq?: number): void {
    const attempt = this.#attempt;
    const scope = this.#scope;
    attempt.throwIfEnded(scope);
    // An earlier attempt has already copied these parts. Add them only to the call's record, from which a retry of the
    // task restores its stream.
    for (const part of this.#stream.take(scope.state.relayed ?? 0)) append(scope.final, part);
    for (const part of this.#stream.take(lastSeq)) attempt.replay.write(scope, part);
    attempt.sendOutbox();
  }

  /**
   * Removes copied output from the parent's stream. Only a new attempt can remove output, so this method parks the task
   * (releases it from the worker). It must do so at once. If another branch committed first, the copied output would
   * become permanent.
   *
   * If parking would repeat a step, the call goes on instead, and the whole stream restarts after that step.
   */
  #retract(restartSeq: number): void {
    const attempt = this.#attempt;
    const { replay } = attempt;
    const scope = this.#scope;
    attempt.throwIfEnded(scope);
    scope.state.restart = restartSeq;

    const mustStay = replay.unrepeatableSteps.size > 0;
    if (mustStay || this.#stream.hasRetractedFinal) replay.written.markOutdated();
    if (mustStay) return this.#forgetRetracted();

    replay.record(scope, { status: "waiting" });
    attempt.parkFor(1);
    attempt.throwIfEnded();
  }

  /** Leaves the retracted output out of the call's record. */
  #forgetRetracted(): void {
    const scope = this.#scope;
    const stream = this.#stream;
    scope.unfinished = [];
    stream.restartSeq = undefined;
    if (!stream.hasRetractedFinal) return;

    // The first part only introduces the child.
    scope.final = scope.final.slice(0, 1);
    scope.state.relayed = 0;
    stream.finalSeq = 0;
    stream.hasRetractedFinal = false;
  }

  #startReading(): void {
    if (this.#isReading) return;
    this.#isReading = true;
    this.#inBackground(() => this.#read());
  }

  async #read(): Promise<void> {
    const { api, outcomes, changed } = this.#attempt;
    const path = `${pathOf("tasks", this.#childId)}/stream?parts=true`;
    for await (const data of api.events<StreamEvent>(path, String(this.#stream.readSeq), this.#closing.signal)) {
      if (data.event === "stream.joined" && data.truncated) {
        this.#stream.finishFrom(await api.turn(this.#childId), this.#scope.state);
      } else {
        this.#stream.add(data);
      }

      if (data.event === "stream.chunk") {
        this.#lastChunkAt = performance.now();
        this.#silenceTimer.refresh();
        this.#setChildActive(true);
      }

      this.#attempt.wake(this.#scope);
      if (this.#stream.hasEnded) break;
    }

    // The server announces a child's end only to the agent that created the child. That may be a different agent, so
    // fetch the outcome if it is still unknown.
    if (!outcomes.child(this.#childId)) outcomes.refreshSoon();
    changed.notify();
  }

  async #onSilence(): Promise<void> {
    const attempt = this.#attempt;
    if (!this.#maySend || attempt.keeping.isFrozen) return;
    if (this.#stream.hasEnded) {
      if (performance.now() - this.#lastChunkAt >= SILENCE_MS) this.#setChildActive(false);
      return;
    }

    // The handler's parallel branches may have ended meanwhile, which allows copying to start.
    this.#startReading();
    attempt.wake(this.#scope);

    const now = performance.now();
    if (this.#lastCheckAt > this.#lastChunkAt && now < this.#lastCheckAt + SILENCE_MS) return;
    this.#lastCheckAt = now;
    const { status, waiting_for = [] } = await attempt.api.request<TaskView>("GET", pathOf("tasks", this.#childId));
    if (this.#lastChunkAt > now || this.#closing.signal.aborted) return;
    const isRunning = status !== "pending" && waiting_for.length === 0;
    const isSilent = now - this.#lastChunkAt >= (attempt.transport.needsSlot ? SILENCE_MS_IF_FULL : SILENCE_MS_MAX);
    this.#setChildActive((isRunning && !isSilent) || !this.#stream.isCurrent);
    attempt.wake(this.#scope);
  }

  #setChildActive(isActive: boolean): void {
    if (this.#isChildActive === isActive) return;
    this.#isChildActive = isActive;
    this.#attempt.changed.notify();
  }

  /**
   * Runs work in the background. The handler must not see its error, because it could catch that and continue with a
   * gap in the output. So the task is failed or parked directly. If parking would repeat a step, the work is repeated.
   */
  #inBackground(work: () => Promise<void>): void {
    const attempt = this.#attempt;
    const isOver = (): boolean => this.#closing.signal.aborted || attempt.hasEnded;
    if (isOver()) return;

    work().catch((error: Error) => {
      if (isOver()) return;
      if (!(error instanceof Unavailable)) return attempt.failWith(error);
      warn(`task ${attempt.task.id}: cannot read the stream of a child task: ${error.message}`);
      if (attempt.replay.unrepeatableSteps.size === 0) attempt.parkFor(SILENCE_MS);
      else setTimeout(() => this.#inBackground(work), FIRST_SILENCE_MS).unref();
    });
  }
}
