import { runTable } from "./lib/table.mjs";

runTable("typescript");
