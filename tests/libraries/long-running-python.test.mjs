// Cleanup, stops, deploys, health, sticky tasks and middleware in one library. One case has two sizes (harness/size.mjs).

import { LONG_RUNNING_CASES, runTable } from "./lib/table.mjs";

runTable("python", LONG_RUNNING_CASES);
