// Checks the options of `task.call`, `task.start` and `task.map` that only make sense for a client's task.

import type { TaskOptions } from "../../client/tasks/options.js";
import type { Attempt } from "../attempt/attempt.js";
import { optionIgnored } from "../attempt/warnings.js";
import { RejectedOption } from "../errors.js";

/** Rejects `key`, because the library chooses a child's idempotency key itself. */
export function checkChildOptions(
  attempt: Attempt,
  method: "call" | "start" | "map",
  { key, parent_task_id }: TaskOptions,
): void {
  if (parent_task_id && parent_task_id !== attempt.task.id) {
    attempt.warn(optionIgnored("parent_task_id", "a child's parent is the task that creates it"));
  }
  if (key === undefined || key === null) return;

  throw new RejectedOption(
    `task.${method}() does not accept \`key\`, because a child belongs to one parent. A replay never repeats a ` +
      "child, so you can remove `key`. To share one task between several parents, submit it with a client and that " +
      "`key` inside a step",
    "invalid_payload",
    { field: "key" },
  );
}
