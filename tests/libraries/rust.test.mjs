// The table of cases in lib/, against the Rust library.

import { runTable } from "./lib/table.mjs";

runTable("rust");
