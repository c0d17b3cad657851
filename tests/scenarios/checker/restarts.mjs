// A reassignment with `from: "start"` runs a task again under the same id. The checks see two tasks instead: a cancelled
// one for the time before the reassignment, which is its former life, and a retry from the start.

/** Whether `id` names this task, or the same task before one of its restarts. */
export const isLifeOf = (task, id) => id === task || id.startsWith(`${task}/`);

function renamed(entry, id, formerId) {
  const rename = (one) => (one === id ? formerId : one);
  const renameIn = (task) => ({
    ...task,
    id: rename(task.id),
    parent_task_id: rename(task.parent_task_id),
    retry_of: rename(task.retry_of),
  });
  const { task, created, to, tasks } = entry;
  return { ...entry, task: rename(task), created: rename(created), to: to?.map(rename), tasks: tasks?.map(renameIn) };
}

function split(log, index) {
  const { task: id, lastAttempt, at } = log[index];
  const formerId = `${id}/${index}`;
  const before = log.slice(0, index).map((entry) => renamed(entry, id, formerId));
  const lastSeen = before.flatMap(({ tasks = [] }) => tasks).findLast((task) => task.id === formerId);
  const former = { ...lastSeen, status: "cancelled", hold: undefined, isFormerLife: true };

  const doubled = (task) => (task.id === id ? [former, { ...task, retry_of: formerId }] : [task]);
  // The task may have run once more while the request was on its way.
  const isFormerLine = ({ task, attempt }) => task === id && attempt <= lastAttempt;
  const after = log
    .slice(index + 1)
    .map((entry) =>
      isFormerLine(entry) ? { ...entry, task: formerId } : { ...entry, tasks: entry.tasks?.flatMap(doubled) },
    );
  return [...before, { type: "retry", task: formerId, created: id, from: "start", isReassignment: true, at }, ...after];
}

/** Every entry keeps its index. */
export function splitAtRestarts(log) {
  let result = log;
  for (const [index, { type, ok, from }] of log.entries()) {
    if (type === "reassign" && ok && from === "start") result = split(result, index);
  }
  return result;
}
