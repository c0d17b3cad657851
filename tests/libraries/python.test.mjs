// The table of cases in lib/, against the Python library.

import { runTable } from "./lib/table.mjs";

runTable("python");
