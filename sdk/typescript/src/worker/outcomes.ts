// The answers and the children's ends that an attempt has heard of, from its records or from events.

import { pathOf } from "../client/api.js";
import type { Part, TaskView } from "../client/values.js";
import type { Attempt } from "./attempt.js";
import type { StepRecord } from "./records.js";

export interface RecordPage {
  records: (StepRecord & { outcome?: Outcome; answered_at?: string })[];
  next: number | null;
}

export type Child = Pick<TaskView, "id" | "capability" | "status" | "output" | "error"> & {
  output_omitted?: boolean;
  completed_at?: string | null;
};
type Outcome = Part | Child;

/** The fields of the agent's events that concern an attempt. */
export interface News {
  task_id?: string;
  question?: string;
  name?: string;
  answer?: Part;
  answered_at?: string;
  task?: TaskView;
  payload?: { task_id?: string } | null;
}

const CHILD_ENDS = new Set(["task.completed", "task.failed", "task.cancelled"]);

/** The id of the task whose attempt has to hear of an event. */
export function addresseeOf(event: string, { task_id, task, payload }: News): string | undefined {
  if (event === "task.answered" || event === "task.event") return task_id;
  if (CHILD_ENDS.has(event)) return task?.parent_task_id;
  return event === "new_message" ? payload?.task_id : undefined;
}

export class Outcomes {
  /** Grows whenever a steering message may have come. */
  messageNews = 0;
  /** How many listeners are reading those messages. Parking the task meanwhile could leave one unread. */
  messageReaders = 0;
  readonly #attempt: Attempt;
  /** By `question:<id>` or `child:<id>`. */
  readonly #known = new Map<string, Outcome>();
  readonly #times = new Map<string, number>();
  readonly #listeners = new Map<string, () => void>();

  constructor(attempt: Attempt) {
    this.#attempt = attempt;
  }

  answer(id: string): Part | undefined {
    return this.#known.get(`question:${id}`) as Part | undefined;
  }

  child(id: string): Child | undefined {
    return this.#known.get(`child:${id}`) as Child | undefined;
  }

  /** When the server stored an outcome. An older server does not say. */
  timeOf(name: `question:${string}` | `child:${string}`): number | undefined {
    return this.#times.get(name);
  }

  /** Calls `listener` once the outcome is known, which may be at once. */
  listen(name: `question:${string}` | `child:${string}`, listener: () => void): void {
    if (this.#known.has(name)) listener();
    else this.#listeners.set(name, listener);
  }

  onEvent(event: string, news: News): void {
    if (addresseeOf(event, news) !== this.#attempt.task.id) return;
    if (event === "new_message") this.noteMessages();
    else if (event === "task.event") this.noteEvents(news.name);
    else if (news.task) this.childEnded(news.task);
    else if (news.answer) this.#announce(`question:${news.question}`, news.answer, news.answered_at);
    else this.refreshSoon();
  }

  childEnded({ id, capability, status, output, output_omitted = false, error, completed_at }: Child): void {
    if (this.#announce(`child:${id}`, { id, capability, status, output, output_omitted, error }, completed_at))
      this.#attempt.children.noteEnd();
  }

  noteMessages(): void {
    this.messageNews += 1;
    this.#attempt.changed.notify();
  }

  /** An event from outside may have come: of this name, or of any. */
  noteEvents(name?: string): void {
    this.#attempt.wakeAll(this.#attempt.inboxes.noteNews(name));
  }

  /** Asks the server for what no event has brought. */
  async refresh(): Promise<void> {
    await this.readRecords({ records: [], next: 0 }, "&waiting=true");
  }

  /** After a failure the task is parked in the end, and its next claim brings the outcomes. */
  refreshSoon(): void {
    if (this.#listeners.size > 0) this.refresh().catch(() => {});
  }

  /** All records from a page on. Takes their outcomes. */
  async readRecords(first: RecordPage, query = ""): Promise<StepRecord[]> {
    const { api, task } = this.#attempt;
    const records: StepRecord[] = [];
    for (
      let page = first;
      ;
      page = await api.request("GET", `${pathOf("tasks", task.id)}/records?from=${page.next}${query}`)
    ) {
      for (const { outcome, answered_at, ...record } of page.records) {
        records.push(record);
        if (outcome && record.question) this.#announce(`question:${record.question}`, outcome, answered_at);
        else if (outcome) this.childEnded(outcome as Child);
      }
      if (page.next === null) return records;
    }
  }

  /** Returns whether it is news. */
  #announce(name: string, outcome: Outcome, at: string | null | undefined): boolean {
    if (this.#known.has(name)) return false;
    this.#known.set(name, outcome);
    if (at) this.#times.set(name, Date.parse(at));
    this.#listeners.get(name)?.();
    this.#listeners.delete(name);
    return true;
  }
}
