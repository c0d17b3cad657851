// What steps, caught errors and warnings promise, against one library. One case has two sizes (harness/size.mjs).

import { ERROR_CASES } from "./lib/error-cases.mjs";
import { REPLAY_CASES } from "./lib/replay-cases.mjs";
import { STEP_CASES, STEP_WORKER_CASES } from "./lib/step-cases.mjs";
import { runTable } from "./lib/table.mjs";
import { WARNING_CASES } from "./lib/warning-cases.mjs";

runTable("typescript", { ...STEP_CASES, ...STEP_WORKER_CASES, ...ERROR_CASES, ...REPLAY_CASES, ...WARNING_CASES });
