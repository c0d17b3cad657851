// Implements `task.receive`, which waits for an external event, and `task.url`, which creates a callback URL for such
// events.
//
// Events are fetched from the server into inboxes, one for each event name. An inbox also queues the `task.receive`
// calls that wait for that name. The event that a call receives is recorded, so that the call returns the same event
// when the handler is replayed.

import { setImmediate as nextTurn } from "node:timers/promises";
import { pathOf } from "../../client/http/api.js";
import { decodeText } from "../../client/files/charset.js";
import { InvalidRequest, MusterError } from "../../client/errors.js";
import type { Json } from "../../client/values.js";
import { oldEventTexts } from "../../old-records/events.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkedString } from "../replay/encoding.js";
import { errorToJson, libraryFatal, TimedOut } from "../errors.js";
import type { Inbox, StoredEvent } from "../replay/event-queues.js";
import { isFinished, type StepRecord } from "../replay/records.js";
import { orderOutcome, orderTimer, TIMER_MS_MAX, timerStart } from "./race-waits.js";
import type { Scope } from "../replay/scope.js";
import { libraryStep } from "./steps.js";
import { extendDeadline, extendDeadlineForRetry } from "./waits.js";

/** The name prefix of the events about negotiations and votes. Only the server can send such events. */
export const DEAL_PREFIX = "muster:deal:";

/**
 * An external event for a task. An event comes from a client's `notify` call or from a request to the task's callback
 * URL.
 */
export interface TaskEvent<Body = Json> {
  name: string;
  /** The body parsed as JSON, or null if the body is not JSON. */
  body: Body;
  /** The exact bytes of the body. Use these bytes to verify a webhook signature. */
  raw: Uint8Array;
  /** The HTTP headers of the callback request. Header names are in lower case. */
  headers: Record<string, string>;
  /** The raw query string of the callback request, without the `?`. It is absent if the request had no query string. */
  query?: string;
}

export interface ReceiveOptions {
  timeoutMs?: number;
  /** The value to return after `timeoutMs`. Without a default, `TimedOut` is thrown. */
  default?: unknown;
}

function parseJsonOrNull(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

/** Converts a stored event to the object that the handler gets. `format` is that of the event's record. */
function eventOf(stored: StoredEvent, format: number): TaskEvent {
  const { name, base64 = "", charset, headers } = stored;
  const raw = new Uint8Array(stored.text === undefined ? Buffer.from(base64, "base64") : Buffer.from(stored.text));
  const { text, query } = oldEventTexts(format, stored, raw) ?? { text: decodeText(raw, charset), query: stored.query };
  const event = { name, body: parseJsonOrNull(text ?? "null"), raw, headers: { ...headers } };
  return query ? { ...event, query } : event;
}

/**
 * Do not reword this message. A task that is still waiting may have used the message in the input of a child task. When
 * the waiting task is replayed, it must build the same input again.
 */
const timedOut = (name: string): TimedOut => new TimedOut(`the event '${name}' has not come in time`);

export async function receive(attempt: Attempt, name: string, options: ReceiveOptions): Promise<unknown> {
  checkedString("an event's name", name);
  if (!Number.isFinite(options.timeoutMs ?? 0)) throw libraryFatal("`timeoutMs` must be a number of milliseconds");

  const { inboxes, replay } = attempt;
  let ownScope: Scope | undefined;

  async function work(scope: Scope, record: StepRecord | undefined): Promise<StoredEvent | undefined> {
    ownScope = scope;
    if (!isFinished(record)) {
      await runReceive(attempt, scope, record, options);
    } else if (record.event) {
      inboxes.undelivered.set(scope, record.result as StoredEvent);
    } else if (record.status === "caught") {
      const error = timedOut(name);
      replay.recordFailure(scope, error);
      throw error;
    }

    // Yield to the event loop, so that a branch that has already finished wins the race before this branch acts on its
    // event.
    if (scope.path.some(({ operation }) => operation.kind === "race")) await nextTurn();
    return inboxes.undelivered.get(scope);
  }

  try {
    const event = await attempt.operation({ kind: "event", name: `event:${name}`, label: name }, work);
    // If the operation lost its race just before it ended, its event is back in the queue and must not be used.
    attempt.throwIfEnded(ownScope);
    if (ownScope) inboxes.undelivered.delete(ownScope);
    return event && ownScope ? eventOf(event, replay.records.formatAt(ownScope.key)) : options.default;
  } finally {
    // Leave the inbox. If the handler did not get the event, put the event back and wake the other receivers.
    if (ownScope && !attempt.hasEnded) attempt.wakeAll(inboxes.withdraw(ownScope, replay.records));
  }
}

/** Returns the body of the server's next event about a negotiation or a vote. */
export async function receiveDeal(attempt: Attempt, id: string, timeoutMs?: number): Promise<unknown> {
  const name = DEAL_PREFIX + id;
  // The first wait has a timeout only because a timeout extends the task's deadline. The event is still needed if it
  // comes later, as it may after an outage. So if the first wait times out, wait again without a limit.
  const timelyEvent = timeoutMs === undefined ? null : await receive(attempt, name, { timeoutMs, default: null });
  return ((timelyEvent ?? (await receive(attempt, name, {}))) as TaskEvent<unknown>).body;
}

async function runReceive(
  attempt: Attempt,
  scope: Scope,
  record: StepRecord | undefined,
  options: ReceiveOptions,
): Promise<void> {
  const inbox = attempt.inboxes.forName(scope.label);
  const ms = options.timeoutMs === undefined ? undefined : Math.max(0, Math.round(options.timeoutMs));
  const newUntil = ms === undefined ? undefined : timerStart(attempt, scope) + ms;
  const until = record?.status === "waiting" ? record.state?.until : newUntil;

  inbox.receivers.push(scope);
  if (until !== undefined) inbox.timeouts.set(scope, until);

  if (record?.status === "waiting") {
    await extendDeadlineForRetry(attempt, record);
  } else {
    if (ms !== undefined) await extendDeadline(attempt, ms);
    await attempt.commitWaiting(scope, until === undefined ? {} : { state: { until } });
  }

  await awaitEvent(attempt, scope, inbox, until);
  // `first` is the event for this receiver, if one arrived before the timeout. Inside `task.race`, the receiver then
  // waits until it is certain that no other branch finished before the event (or before the timeout).
  const first = inbox.timelyEventFor(scope);
  if (first) await orderOutcome(attempt, scope, Date.parse(first.at), first.number);
  else await orderTimer(attempt, scope, until ?? 0);
  attempt.throwIfEnded(scope);

  // Look up the event again. During the wait above, another receiver may have left the queue or put an event back.
  const event = inbox.timelyEventFor(scope);
  inbox.leave(scope, event);
  if (event) {
    attempt.inboxes.undelivered.set(scope, event);
    await attempt.finish(scope, { status: "completed", event: event.number, result: event });
  } else if ("default" in options) {
    await attempt.finish(scope, { status: "completed" });
  } else {
    // Mark the failure as `exhausted`, so that the task is not retried. Another try would only repeat the same wait.
    const error = timedOut(scope.label);
    attempt.replay.recordFailure(scope, error, { error: errorToJson(error), state: { exhausted: true } });
    // Store the timeout before the handler sees it. Otherwise the handler could act on the timeout, and the worker
    // could die before storing it. A replay could then receive a late event instead of the timeout.
    await attempt.save(scope);
    throw error;
  }
}

/**
 * Waits until the timeout has passed, or until an event is available for this `task.receive`. An event that was stored
 * after the timeout also ends the wait.
 */
async function awaitEvent(attempt: Attempt, scope: Scope, inbox: Inbox, until: number | undefined): Promise<void> {
  const { now } = attempt.replay;
  for (;;) {
    const remainingMs = (until ?? Infinity) - now();
    // After the timeout, ask the server once more. An event that was stored in time counts, even if its notification
    // has not arrived yet.
    if (remainingMs <= 0) inbox.isCurrent = false;
    while (inbox.pendingFetch || (!inbox.isCurrent && !inbox.eventFor(scope))) {
      inbox.pendingFetch ??= fetchEvents(attempt, scope.label, inbox).finally(() => (inbox.pendingFetch = undefined));
      await inbox.pendingFetch;
      attempt.throwIfEnded(scope);
    }

    if (remainingMs <= 0 || inbox.eventFor(scope)) return;

    let hasTimerFired = false;
    const onTimer = (): void => {
      hasTimerFired = true;
      attempt.wake(scope);
    };
    const timer = setTimeout(onTimer, Math.min(Math.max(0, (until ?? Infinity) - now()), TIMER_MS_MAX));
    const wait = { event: scope.label, ...(until !== undefined && { until }) };
    await attempt
      .wait(
        scope,
        wait,
        () => hasTimerFired || now() >= (until ?? Infinity) || !inbox.isCurrent || inbox.eventFor(scope),
      )
      .finally(() => clearTimeout(timer));
  }
}

async function fetchEvents(attempt: Attempt, name: string, inbox: Inbox): Promise<void> {
  const query = new URLSearchParams({ name, after: `${inbox.lastFetchedNumber}`, untaken: "true" });
  let events: StoredEvent[] | undefined;
  inbox.isCurrent = true;

  try {
    events = await attempt.api.request<StoredEvent[]>(
      "GET",
      `${pathOf("tasks", attempt.task.id)}/events?${query.toString()}`,
    );
  } catch (error) {
    if (!(error instanceof InvalidRequest)) throw error;
    throw libraryFatal(`the event '${name}' cannot be received: ${error.message}`, { cause: error });
  } finally {
    inbox.isCurrent &&= events?.length === 0;
  }

  for (const event of events) {
    inbox.lastFetchedNumber = event.number;
    if (!inbox.requeuedNumbers.has(event.number)) inbox.add(event);
  }
  attempt.wakeAll(inbox.receivers);
}

/**
 * Creates a callback URL. The URL is recorded as a step, because a replay on another worker may reach the server at a
 * different address, and would then get a different URL.
 */
export function url(attempt: Attempt, name: string): Promise<string> {
  async function createUrl(): Promise<string | undefined> {
    const path = `${pathOf("tasks", attempt.task.id)}/callbacks`;
    try {
      return (await attempt.withClaim(() => attempt.api.request<{ url: string }>("POST", path, { name })))?.url;
    } catch (error) {
      if (!(error instanceof MusterError && ["invalid_payload", "limit_reached"].includes(error.code))) throw error;
      throw libraryFatal(`cannot create a callback URL for the event '${name}': ${error.message}`, { cause: error });
    }
  }

  const step = { name: `url of ${name}`, id: "url", reversesNothing: true };
  return libraryStep(attempt, step, createUrl, []) as Promise<string>;
}
