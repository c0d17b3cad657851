// Assigns the external events that an attempt has fetched to its waiting `task.receive` operations. It does no I/O.
//
// The operations that wait for one event name (the receivers) form a queue. The nth receiver gets the nth unconsumed
// event. If the event was stored after that receiver's timeout, it goes to the next receiver instead. An event is
// consumed once it is written to a receiver's record, which is what a replay reads.
//
// Each receiver is represented by its `Scope`, whose `label` is the name of the event.

import { isFinished, type Records } from "./records.js";
import type { Scope } from "./scope.js";

/** An event as the server lists it. */
export interface StoredEvent {
  number: number;
  name: string;
  at: string;
  text?: string;
  base64?: string;
  /** The encoding of the body, unless it is UTF-8. */
  charset?: string;
  headers?: Record<string, string>;
  query?: string;
}

/** The events and receivers of one event name. */
export class Inbox {
  receivers: Scope[] = [];
  /** The time at which each receiver's timeout ends. */
  readonly timeouts = new Map<Scope, number>();
  /** The events that have been fetched but not consumed, sorted by number. */
  events: StoredEvent[] = [];
  /** The highest event number that has been fetched. */
  lastFetchedNumber = 0;
  /** The highest event number that a record has consumed. */
  lastConsumedNumber = 0;
  readonly requeuedNumbers = new Set<number>();
  /** Whether the last fetch found no more events, and the server has not announced any since. */
  isCurrent = false;
  pendingFetch: Promise<void> | undefined;

  /**
   * The event number to send to the server when the task is parked (released from the worker while it waits). If the
   * server has an event with a higher number, the server wakes the task immediately.
   */
  get knownNumber(): number {
    return this.events.length > 0 ? 0 : Math.max(this.lastFetchedNumber, this.lastConsumedNumber);
  }

  /** Returns the event at a receiver's position in the queue, even if it came after the receiver's timeout. */
  eventFor(scope: Scope): StoredEvent | undefined {
    let index = 0;
    for (const receiver of this.receivers) {
      const event = this.events[index];
      if (!event || receiver === scope) return event;
      if (this.#isInTime(event, receiver)) index += 1;
    }
    return undefined;
  }

  timelyEventFor(scope: Scope): StoredEvent | undefined {
    const event = this.eventFor(scope);
    return event && this.#isInTime(event, scope) ? event : undefined;
  }

  add(event: StoredEvent): void {
    this.events = [...this.events, event].sort((a, b) => a.number - b.number);
  }

  /** Removes a receiver from the queue, together with the event that it has consumed, if any. */
  leave(scope: Scope, event?: StoredEvent): void {
    this.receivers = this.receivers.filter((other) => other !== scope);
    this.events = this.events.filter((other) => other !== event);
    this.timeouts.delete(scope);
  }

  #isInTime({ at }: StoredEvent, scope: Scope): boolean {
    return Date.parse(at) <= (this.timeouts.get(scope) ?? Infinity);
  }
}

export class Inboxes {
  /** The events that operations have consumed but have not yet returned to the handler. */
  readonly undelivered = new Map<Scope, StoredEvent>();
  readonly #byName = new Map<string, Inbox>();

  forName(name: string): Inbox {
    const inbox = this.#byName.get(name) ?? new Inbox();
    this.#byName.set(name, inbox);
    return inbox;
  }

  restore(records: Records): void {
    for (const { name, event } of records.all()) {
      if (event) this.forName(name).lastConsumedNumber = Math.max(this.forName(name).lastConsumedNumber, event);
    }
  }

  /**
   * Records that the server may have a new event with this name, or with any name if none is given. Returns the
   * operations to wake.
   */
  markStale(name?: string): Scope[] {
    const inboxes = [...this.#byName]
      .filter(([inboxName]) => inboxName === (name ?? inboxName))
      .map(([, inbox]) => inbox);
    for (const inbox of inboxes) inbox.isCurrent = false;
    return inboxes.flatMap(({ receivers }) => receivers);
  }

  /**
   * Ends an operation's wait, and requeues its event if the handler will not get it. Returns the operations to wake.
   */
  withdraw(scope: Scope, records: Records): Scope[] {
    const inbox = this.forName(scope.label);
    const event = this.undelivered.get(scope);
    inbox.leave(scope);
    this.undelivered.delete(scope);
    if (event) this.#requeue(scope.key, event, records);
    return inbox.receivers;
  }

  /**
   * Puts back the events that the losing branches of a race received, so that other receivers can get them. Returns
   * the operations to wake.
   *
   * The losing branches are found through their stored records, because a replay may not run those branches at all.
   */
  withdrawInside(key: string, records: Records): Scope[] {
    const unvisited = records.inside(key).filter((branch) => !isFinished(branch));
    const names = new Set<string>();
    for (let record = unvisited.pop(); record; record = unvisited.pop()) {
      for (const inner of records.inside(record.key)) unvisited.push(inner);
      if (!record.event) continue;
      this.#requeue(record.key, record.result as StoredEvent, records);
      names.add(record.name);
    }
    return [...names].flatMap((name) => this.forName(name).receivers);
  }

  #requeue(key: string, event: StoredEvent, records: Records): void {
    const inbox = this.forName(event.name);
    inbox.add(event);
    // Once the server has stored the withdrawn record, a fetch returns this event again. Remember the event's number,
    // so that the event is not added to the inbox twice.
    inbox.requeuedNumbers.add(event.number);
    if (records.get(key)?.event) {
      records.put(key, { status: "withdrawn", event: undefined, result: undefined, order: undefined });
    }
  }
}
