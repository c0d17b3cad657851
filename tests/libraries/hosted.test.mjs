// The task of a hosted agent has the members of a worker's.

import { HANDLER_CASES } from "./lib/handler-cases.mjs";
import { runTable } from "./lib/table.mjs";
import { USAGE_CASES } from "./lib/usage-cases.mjs";

runTable("hosted", { ...HANDLER_CASES, ...USAGE_CASES });
