// G15: a warning is only a diagnostic. No other check accepts one as an excuse.

import { hasWarning, violation } from "./history.mjs";

const DIAGNOSTICS = new Set([
  "agent_not_found",
  "answer_truncated",
  "background_error",
  "child_blocked",
  "cleanup_failed",
  "cleanup_repeated",
  "cleanup_skipped",
  "cleanup_started_early",
  "event_unread",
  "history_shortened",
  "message_unhandled",
  "message_unread",
  "no_progress",
  "option_ignored",
  "step_input_changed",
  "summary_unusable",
  "tool_repeated",
  "usage_missing",
]);

function isDiagnostic(code, { status }) {
  return DIAGNOSTICS.has(code) || code.startsWith("no_worker") || (code === "undo_not_run" && status === "completed");
}

export function* storedWarnings(history) {
  for (const snapshot of history.all("settled")) {
    for (const task of [...snapshot.tasks, ...(snapshot.cleanups ?? [])]) {
      for (const warning of task.warnings ?? []) {
        const { code, message, remedy } = warning;
        if (!code || !message || !remedy)
          yield violation("G15 a warning lacks its code, sentence or remedy", snapshot, JSON.stringify(warning));
        else if (!isDiagnostic(code, task)) yield violation(`G15 a task has the warning ${code}`, snapshot, message);
      }
    }
  }
}

export function* changedArguments(history) {
  // In Rust, a step has no arguments.
  const takesTime = ({ op, language }) =>
    history.kindOf(op) === "step" && history.operation(op).reference === "time" && language !== "rust";
  const results = history.all("returned").filter(takesTime);
  for (const { task, snapshot } of history.firstSeen(({ status, handler }) => status === "completed" && handler)) {
    const own = results.filter((line) => line.task === task.id);
    const replayed = own.find((line) => own.find(({ value }) => value === line.value) !== line);
    if (replayed && !hasWarning(task, "step_input_changed"))
      yield violation("G15 a step's new arguments were ignored without a warning", snapshot, replayed.op);
  }
}
