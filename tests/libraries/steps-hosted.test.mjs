// What steps promise, in the task of a hosted agent. One case has two sizes (harness/size.mjs).

import { HOLD_CASES, REPLAY_CASES } from "./lib/replay-cases.mjs";
import { STEP_CASES } from "./lib/step-cases.mjs";
import { runTable } from "./lib/table.mjs";

runTable("hosted", { ...STEP_CASES, ...REPLAY_CASES, ...HOLD_CASES });
