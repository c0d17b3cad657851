// The table of cases in lib/, against the Rust library. Some have two sizes (harness/size.mjs).

import { runTable } from "./lib/table.mjs";

runTable("rust");
