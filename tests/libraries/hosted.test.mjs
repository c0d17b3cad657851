// The task of a hosted agent has the members of a worker's. Some cases have two sizes (harness/size.mjs).

import { CLEANUP_CASES } from "./lib/cleanup-cases.mjs";
import { EVENT_CASES } from "./lib/event-cases.mjs";
import { FILE_CASES } from "./lib/file-cases.mjs";
import { HANDLER_CASES } from "./lib/handler-cases.mjs";
import { HOST_STOP_CASES } from "./lib/host-stop-cases.mjs";
import { SCHEDULE_CASES } from "./lib/schedule-cases.mjs";
import { runTable } from "./lib/table.mjs";
import { USAGE_CASES } from "./lib/usage-cases.mjs";

runTable("hosted", {
  ...HANDLER_CASES,
  ...USAGE_CASES,
  ...EVENT_CASES,
  ...FILE_CASES,
  ...SCHEDULE_CASES,
  ...CLEANUP_CASES,
  ...HOST_STOP_CASES,
});
