// A retry is a new task with a new id. If a handler passes `task.id` to a child, the retry's input differs from the
// recorded one, although it asks for the same child. This module finds the input that was recorded. It does no I/O.

import type { TaskView } from "../../client/values.js";

/** Returns the ids of the tasks that this task retries or continues, oldest first. */
export const earlierIdsOf = ({ earlier_task_ids = [] }: TaskView): string[] => earlier_task_ids;

/** Returns a JSON value with each earlier id in place of this task's id, newest first. Without that id, returns none. */
export function withEarlierIds<Value>(task: TaskView, value: Value): Value[] {
  const earlierIds = earlierIdsOf(task);
  if (earlierIds.length === 0) return [];
  const text = JSON.stringify(value);
  if (!text.includes(task.id)) return [];

  return earlierIds.toReversed().map((id) => JSON.parse(text.replaceAll(task.id, id)) as Value);
}

/**
 * Returns a JSON value as an earlier task would have built it, with that task's id in place of this task's id. If no
 * such value has a record, or if the given value has one, the given value is returned.
 */
export function asRecorded<Value>(task: TaskView, value: Value, hasRecord: (candidate: Value) => boolean): Value {
  const candidates = withEarlierIds(task, value);
  if (candidates.length === 0 || hasRecord(value)) return value;
  return candidates.find(hasRecord) ?? value;
}
