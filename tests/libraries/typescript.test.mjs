// The table of cases in lib/, against the TypeScript library.

import { runTable } from "./lib/table.mjs";

runTable("typescript");
