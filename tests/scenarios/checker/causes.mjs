// Works out what in a scenario can keep a replay from matching its records.

import { dependsOnClock, QUESTIONS, successorOf, WAITS } from "../lib/scenario.mjs";
import { violation } from "./history.mjs";

/** A record cannot hold what the handler tests in an error of this shape. */
const LOSSY_SHAPE = "opaque";

const isQuestion = ({ kind }) => QUESTIONS.includes(kind);

/**
 * Whether a replay that differs at `op` contradicts the earlier runs. `begun` has the operations that those runs began,
 * and `lacksIt` says whether the replay's release leaves `op` out.
 */
function contradicts(history, op, begun, lacksIt) {
  const branches = op.around.at(-1)?.kind === "all" ? op.around.at(-1).body : [];
  const isLater = (other) =>
    history.operations.indexOf(other) > history.operations.indexOf(op) && !branches.some(({ id }) => id === other.id);
  const later = begun.filter(isLater);
  switch (op.change) {
    case "timeout":
    case "default":
      return false;
    case "rename":
      return begun.includes(op);
    case "swap":
      return begun.some(({ id }) => id === op.id || id === successorOf(history.scenario.handler, op).id);
    case "reword":
      // A question without an id is asked anew, which is a new operation before any that follow.
      return op.kind === "ask" ? later.length > 0 : begun.includes(op);
    case "add":
    case "remove":
      return lacksIt ? begun.includes(op) && !WAITS.includes(op.kind) : later.length > 0;
    default:
      if (op.kind === "step" || !begun.includes(op)) return false;
      // A budget asks a question too.
      return op.kind !== "write" || history.scenario.setup.ifSpent === "ask" || later.some(isQuestion);
  }
}

/**
 * The causes that a task's latest run had for a mismatch, as of a snapshot.
 *
 * @returns {{ isDeployed: boolean, isPorted: boolean, isInherent: boolean }} Another release or language has run the task
 * before, or no code can replay the task.
 */
export function causesOfMismatch(history, id, snapshot) {
  const { handler } = history.tasks.get(id);
  const own = history.operations.filter((op) => op.handler === handler);
  const latest = history.runBefore(id, snapshot).at(-1);
  const lineage = history.sinceStart(id);
  const isEarlier = ({ task, run, index }) => lineage.includes(task) && run !== latest?.run && index < snapshot.index;
  const earlier = history.all("begun").filter(isEarlier);
  const begunIn = (lines) => own.filter((op) => lines.some((line) => line.op === op.id));

  const byOtherRelease = begunIn(earlier.filter(({ release }) => release !== latest?.release));
  const lacks = ({ change }) => change === (latest?.release === "new" ? "remove" : "add");
  const isChanged = (op) =>
    (op.change || op.reference === "release") && contradicts(history, op, byOtherRelease, lacks(op));
  const varies = (op) => dependsOnClock(op) && contradicts(history, op, begunIn(earlier), false);
  const isLossy = (op) => op.error === LOSSY_SHAPE && begunIn(earlier).includes(op);
  // A library that refuses another language's records does not run the handler, so it prints no line.
  const isPort = ({ kind, language, index }) =>
    kind === "deploy" && language && language !== history.scenario.language && index < snapshot.index;

  return {
    isDeployed: own.some(isChanged),
    isPorted: history.all("action").some(isPort),
    isInherent: own.some((op) => varies(op) || isLossy(op)),
  };
}

/** The violation of a held or failed task whose mismatch has no cause, if there is one. */
export function* lackOfCause(history, task, snapshot) {
  const { isDeployed, isPorted, isInherent } = causesOfMismatch(history, task.id, snapshot);
  if (isDeployed || isInherent) return;
  const { message } = task.hold ?? task.error;
  const found = (kind) => violation(kind, snapshot, `${task.handler}: ${message}`);
  if (!isPorted && /copy of/.test(message)) yield found("G11 an error that can be restored stopped its replay");
  else if (!isPorted) yield found("G16 a replay was stopped without a cause in its scenario");
  else if (!/language/.test(message)) yield found("G9 another language stopped without naming the cause");
}
