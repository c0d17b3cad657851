// Workers of each library that are killed at their requests: at full size (harness/size.mjs), at every one.

import { KILL_CASES } from "./lib/kill-cases.mjs";
import { runTable } from "./lib/table.mjs";

for (const language of ["python", "typescript", "rust"]) runTable(language, KILL_CASES);
