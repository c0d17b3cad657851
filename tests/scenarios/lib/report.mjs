// Prints the results of runs for a person.

import { DAY_MS, format } from "./scenario.mjs";
import { sizeOf } from "./shrink.mjs";

/** Pairs of a kind and the results that have it, by guarantee. The smallest scenario of each kind comes first. */
export function byKind(results) {
  const groups = new Map();
  for (const result of results.toSorted((a, b) => sizeOf(a.scenario) - sizeOf(b.scenario))) {
    for (const { kind } of result.violations) groups.set(kind, [...(groups.get(kind) ?? []), result]);
  }
  return [...groups].sort(([a], [b]) => a.localeCompare(b, "en", { numeric: true }));
}

export function describe({ scenario, shape, violations }, kind, formatScenario = format) {
  const { detail } = violations.find((found) => found.kind === kind);
  return `${kind}${detail ? ` (${detail})` : ""}\n${`${shape}, ${formatScenario(scenario)}`.replace(/^/gm, "    ")}`;
}

function showTask(task) {
  const { id, handler, status, waiting_for, held_by, error, retry_of, parent_task_id, price, charged } = task;
  const links = [retry_of && `retry of ${retry_of}`, parent_task_id && `child of ${parent_task_id}`];
  const money = [price && `price ${price}`, charged && `charged ${charged}`];
  const waits = [
    waiting_for?.join(),
    held_by,
    task.hold && `held at ${task.hold.step}`,
    task.waiting_for_cleanup && "after a cleanup",
  ];
  const warnings = (task.warnings ?? []).map(({ code }) => `[${code}]`);
  return [id, handler, status, ...waits, error?.type, error?.details?.warning, ...warnings, ...money, ...links]
    .filter(Boolean)
    .join(" ");
}

const showCleanup = ({ id, op, of, status }) => `${id} ${op} ${status} cleanup of ${of}`;

/** The log with one line for each entry, in which tasks are called T1, T2 and so on. */
export function trace({ log, violations }) {
  const lines = log.flatMap(({ type, at, tasks, cleanups = [], language, version, ...fields }, index) => {
    const values = Object.entries(fields).filter(([, value]) => value !== null && value !== undefined);
    const text =
      tasks?.map(showTask).concat(cleanups.map(showCleanup)).join("; ") ??
      values.map(([name, value]) => `${name}=${JSON.stringify(value).slice(0, 200)}`).join(" ");
    const found = violations.filter((one) => one.index === index).map(({ kind }) => `^^^ ${kind}`);
    return [`day ${Math.round((at - log[0].at) / DAY_MS)} ${type} ${text.replaceAll('"', "")}`, ...found];
  });
  const ids = [...new Set(log.flatMap(({ tasks = [], cleanups = [] }) => [...tasks, ...cleanups].map(({ id }) => id)))];
  return ids.reduce((text, id, place) => text.replaceAll(id, `T${place + 1}`), lines.join("\n"));
}
