// The events that an attempt has read, and which operation takes which. It does no I/O.
//
// The waiting operations of one name stand in a line, and the nth of them gets the nth event that no record has taken.
// An operation whose timeout ended before that event was stored leaves it to the next.

import { isOpen, type Records } from "./records.js";
import type { Scope } from "./scope.js";

/** An event as the server lists it. */
export interface StoredEvent {
  number: number;
  name: string;
  at: string;
  text?: string;
  base64?: string;
  headers?: Record<string, string>;
  query?: string;
}

/** The events of one name. */
export class Inbox {
  receivers: Scope[] = [];
  /** The ends of their timeouts. */
  readonly timeouts = new Map<Scope, number>();
  /** Those that are read and not taken, by their numbers. */
  events: StoredEvent[] = [];
  /** The highest number that was read, and the highest that a record has taken. */
  readTo = 0;
  takenTo = 0;
  readonly givenBack = new Set<number>();
  /** Whether the server had no further event, and has announced none since. */
  isCurrent = false;
  reading: Promise<void> | undefined;

  /** The server wakes a task at once that is parked for a name with a later event. */
  get knownNumber(): number {
    return this.events.length > 0 ? 0 : Math.max(this.readTo, this.takenTo);
  }

  /** The next event at an operation's place in the line, even if it came too late for that operation. */
  eventFor(scope: Scope): StoredEvent | undefined {
    let place = 0;
    for (const receiver of this.receivers) {
      const event = this.events[place];
      if (!event || receiver === scope) return event;
      if (this.#isInTime(event, receiver)) place += 1;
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

  /** Takes an operation out of the line, with its event if it has one. */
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
  /** The events that operations have taken, and that their callers have not got yet. */
  readonly held = new Map<Scope, StoredEvent>();
  readonly #byName = new Map<string, Inbox>();

  of(name: string): Inbox {
    const inbox = this.#byName.get(name) ?? new Inbox();
    this.#byName.set(name, inbox);
    return inbox;
  }

  restore(records: Records): void {
    for (const { name, event } of records.all()) {
      if (event) this.of(name).takenTo = Math.max(this.of(name).takenTo, event);
    }
  }

  /** An event of this name may have come, or one of any. Returns the operations to wake. */
  noteNews(name?: string): Scope[] {
    const inboxes = [...this.#byName].filter(([own]) => own === (name ?? own)).map(([, inbox]) => inbox);
    for (const inbox of inboxes) inbox.isCurrent = false;
    return inboxes.flatMap(({ receivers }) => receivers);
  }

  /** Ends an operation's wait, and gives back an event that its caller will not get. Returns those to wake. */
  withdraw(scope: Scope, records: Records): Scope[] {
    const [inbox, event] = [this.of(scope.label), this.held.get(scope)];
    inbox.leave(scope);
    this.held.delete(scope);
    if (event) this.#giveBack(scope.key, event, records);
    return inbox.receivers;
  }

  /**
   * Gives back the events that a race's losers have taken, unless an operation has followed on them.
   * It goes by the records, since a replay may have its winner before a loser runs. Returns the operations to wake.
   */
  withdrawInside(key: string, records: Records): Scope[] {
    const losers = records.inside(key).filter(isOpen);
    return losers.flatMap((loser) => {
      const inner = records.inside(loser.key);
      const lastBegan = inner.reduce((last, { began = 0 }) => Math.max(last, began), 0);
      const unused = inner.filter(({ event, order = 0 }) => event && order > lastBegan);
      for (const record of unused) this.#giveBack(record.key, record.result as StoredEvent, records);
      return [...unused.flatMap(({ name }) => this.of(name).receivers), ...this.withdrawInside(loser.key, records)];
    });
  }

  #giveBack(key: string, event: StoredEvent, records: Records): void {
    const inbox = this.of(event.name);
    inbox.add(event);
    // The server leaves out only what is taken, so it may list this event again once that is stored.
    inbox.givenBack.add(event.number);
    if (records.get(key)?.event)
      records.put(key, { status: "withdrawn", event: undefined, result: undefined, order: undefined });
  }
}
