// Checks the options of `task.call`, `task.start` and `task.map`.

import { RejectedOption } from "../../client/errors.js";
import { inapplicableOption } from "../../client/option-names.js";
import { TASK_OPTIONS, type TaskOptions } from "../../client/tasks/options.js";
import type { Attempt } from "../attempt/attempt.js";
import { checkOptions, failIfNew } from "../attempt/new-mistakes.js";

const CHILD_OPTIONS = [...TASK_OPTIONS, "id"];

/**
 * `options` lacks the options that the method has already taken out, such as `id`. `key` is rejected, because the
 * library chooses a child's idempotency key itself.
 */
export function checkChildOptions(attempt: Attempt, method: "call" | "start" | "map", options: TaskOptions): void {
  checkOptions(attempt, `task.${method}()`, options, method === "map" ? [...CHILD_OPTIONS, "limit"] : CHILD_OPTIONS);

  const { key, parent_task_id } = options;
  if (parent_task_id && parent_task_id !== attempt.task.id) {
    failIfNew(attempt, inapplicableOption("parent_task_id", "a child's parent is the task that creates it"));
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
