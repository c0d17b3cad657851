// The task of a hosted agent has the members of a worker's.

import { HANDLER_CASES } from "./libraries/handler-cases.mjs";
import { runTable } from "./libraries/table.mjs";

runTable("hosted", HANDLER_CASES);
