// Collects the outcomes that an attempt (one run of a handler) waits for: answers to its questions, and results of its
// child tasks. An outcome arrives either in a server event, or with the step records that the server stores for
// replays.

import { pathOf } from "../../client/http/api.js";
import type { Part, TaskView } from "../../client/values.js";
import type { Attempt } from "./attempt.js";
import type { StepRecord } from "../replay/records.js";

export interface RecordPage {
  records: (StepRecord & { outcome?: Outcome; answered_at?: string })[];
  next: number | null;
}

export type Child = Pick<TaskView, "id" | "capability" | "status" | "output" | "error"> & {
  output_omitted?: boolean;
  is_private?: boolean;
  completed_at?: string | null;
};
type Outcome = Part | Child;

/** The fields that an attempt reads from the events which the server sends to the worker's agent. */
export interface AgentEvent {
  task_id?: string;
  question?: string;
  name?: string;
  answer?: Part;
  answered_at?: string;
  task?: TaskView;
  payload?: { task_id?: string } | null;
}

const CHILD_END_EVENTS = new Set(["task.completed", "task.failed", "task.cancelled"]);

/** Returns the id of the task whose attempt must receive this event. */
export function recipientTaskId(event: string, { task_id, task, payload }: AgentEvent): string | undefined {
  if (event === "task.answered" || event === "task.event") return task_id;
  if (CHILD_END_EVENTS.has(event)) return task?.parent_task_id;
  return event === "new_message" ? payload?.task_id : undefined;
}

export class Outcomes {
  /**
   * A counter that increases whenever a steering message (one that a user sends to a running task) may have arrived.
   */
  messageSignals = 0;
  /** How many listeners are fetching steering messages. Parking the task meanwhile could leave a message unread. */
  messageReaders = 0;
  readonly #attempt: Attempt;
  /** The outcomes that have arrived, keyed by `question:<id>` or `child:<id>`. */
  readonly #outcomes = new Map<string, Outcome>();
  readonly #storedTimes = new Map<string, number>();
  readonly #listeners = new Map<string, () => void>();

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  answer(id: string): Part | undefined {
    return this.#outcomes.get(`question:${id}`) as Part | undefined;
  }

  child(id: string): Child | undefined {
    return this.#outcomes.get(`child:${id}`) as Child | undefined;
  }

  /** Returns the time at which the server stored an outcome. The outcome must have arrived. */
  timeOf(name: `question:${string}` | `child:${string}`): number {
    return this.#storedTimes.get(name) as number;
  }

  /** Calls `listener` once the outcome is known, which may be at once. */
  listen(name: `question:${string}` | `child:${string}`, listener: () => void): void {
    if (this.#outcomes.has(name)) listener();
    else this.#listeners.set(name, listener);
  }

  onEvent(event: string, agentEvent: AgentEvent): void {
    if (recipientTaskId(event, agentEvent) !== this.#attempt.task.id) return;
    if (event === "new_message") {
      this.signalMessages();
    } else if (event === "task.event") {
      this.signalEvents(agentEvent.name);
    } else if (agentEvent.task) {
      this.childEnded(agentEvent.task);
    } else if (agentEvent.answer) {
      this.#addAnswer(String(agentEvent.question), agentEvent.answer, agentEvent.answered_at as string);
    } else {
      this.refreshSoon();
    }
  }

  childEnded(child: Child): void {
    const { id, capability, status, output, output_omitted = false, is_private = false, error } = child;
    const outcome = { id, capability, status, output, output_omitted, is_private, error };
    if (this.#addOutcome(`child:${id}`, outcome, child.completed_at as string)) {
      this.#attempt.children.onChildEnded();
    }
  }

  signalMessages(): void {
    this.messageSignals += 1;
    this.#attempt.changed.notify();
  }

  /**
   * Tells the `task.receive` operations that an event with this name may have arrived. Without a name, it tells all of
   * them.
   */
  signalEvents(name?: string): void {
    this.#attempt.wakeAll(this.#attempt.inboxes.markStale(name));
  }

  /** Fetches the outcomes of all waiting operations, in case a notification was lost. */
  async refresh(): Promise<void> {
    await this.readRecords({ records: [], next: 0 }, "&waiting=true");
  }

  /**
   * Calls `refresh` in the background. Errors are ignored, because the task is then eventually parked (released from
   * the worker while it waits). The server includes the outcomes when it next assigns the task to a worker.
   */
  refreshSoon(): void {
    if (this.#listeners.size > 0) this.refresh().catch(() => {});
  }

  /** Returns the records of this page and all later pages, and collects the outcomes that come with them. */
  async readRecords(first: RecordPage, query = ""): Promise<StepRecord[]> {
    const { api, task } = this.#attempt;
    const records: StepRecord[] = [];
    let page = first;

    for (;;) {
      for (const { outcome, answered_at, ...record } of page.records) {
        records.push(record);
        if (outcome && record.question) this.#addAnswer(record.question, outcome, answered_at as string);
        else if (outcome) this.childEnded(outcome as Child);
      }
      if (page.next === null) return records;
      page = await api.request("GET", `${pathOf("tasks", task.id)}/records?from=${page.next}${query}`);
    }
  }

  /** Stores an outcome and notifies its listener. Returns false if the outcome was already known. */
  #addOutcome(name: string, outcome: Outcome, at: string): boolean {
    if (this.#outcomes.has(name)) return false;
    this.#outcomes.set(name, outcome);
    this.#storedTimes.set(name, Date.parse(at));
    this.#listeners.get(name)?.();
    this.#listeners.delete(name);
    return true;
  }

  #addAnswer(question: string, answer: Outcome, at: string): void {
    this.#attempt.seen.question_id = question;
    this.#addOutcome(`question:${question}`, answer, at);
  }
}
