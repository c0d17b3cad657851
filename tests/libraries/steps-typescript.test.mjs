// What steps promise, against one library. One case has two sizes (harness/size.mjs).

import { STEP_CASES, STEP_WORKER_CASES } from "./lib/step-cases.mjs";
import { runTable } from "./lib/table.mjs";

runTable("typescript", { ...STEP_CASES, ...STEP_WORKER_CASES });
