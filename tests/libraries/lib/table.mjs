// Runs the table of cases against one library. A case opens its project with `projects.fresh()`, or with
// `projects.withWorker(settings)` if it can share that (shared-workers.mjs).

import { describe, test } from "node:test";
import { sized } from "../../harness/size.mjs";
import { CLEANUP_CASES } from "./cleanup-cases.mjs";
import { DEPLOY_CASES } from "./deploy-cases.mjs";
import { ERROR_PROCESS_CASES } from "./error-cases.mjs";
import { EVENT_CASES } from "./event-cases.mjs";
import { FILE_CALLER_CASES, FILE_CASES } from "./file-cases.mjs";
import { HANDLER_CASES } from "./handler-cases.mjs";
import { HEALTH_CASES } from "./health-cases.mjs";
import { MIDDLEWARE_CASES } from "./middleware-cases.mjs";
import { PROCESS_CASES } from "./process-cases.mjs";
import { onNode } from "./project.mjs";
import { HOLD_CASES } from "./replay-cases.mjs";
import { SCHEDULE_CASES } from "./schedule-cases.mjs";
import { sharedWorkers } from "./shared-workers.mjs";
import { STEP_RESULT_LIMIT } from "./step-cases.mjs";
import { STICKY_CASES } from "./sticky-cases.mjs";
import { STOP_CASES } from "./stop-cases.mjs";
import { UNDO_CASES } from "./undo-cases.mjs";
import { USAGE_CASES } from "./usage-cases.mjs";
import { WAITING_CASES } from "./waiting-cases.mjs";
import { WAITING_CLIENT_CASES } from "./warning-cases.mjs";

const CASES = {
  ...HANDLER_CASES,
  ...USAGE_CASES,
  ...EVENT_CASES,
  ...WAITING_CASES,
  ...FILE_CASES,
  ...FILE_CALLER_CASES,
  ...SCHEDULE_CASES,
  ...PROCESS_CASES,
};

export const LONG_RUNNING_CASES = {
  ...HEALTH_CASES,
  ...DEPLOY_CASES,
  ...HOLD_CASES,
  ...STICKY_CASES,
  ...STOP_CASES,
  ...CLEANUP_CASES,
  ...UNDO_CASES,
  ...MIDDLEWARE_CASES,
  ...ERROR_PROCESS_CASES,
  ...WAITING_CLIENT_CASES,
};

export function runTable(language, cases = CASES) {
  describe(`the library: ${language}`, { concurrency: 3 }, () => {
    const open = onNode([...STEP_RESULT_LIMIT, "alerts.every_ms=1000"]);
    const withWorker = sharedWorkers(open, language);
    for (const [name, check] of Object.entries(cases))
      test(name, { timeout: sized(300_000, 1_200_000) }, (t) =>
        check({ fresh: () => open(t, language), withWorker: (settings) => withWorker(t, settings) }),
      );
  });
}
