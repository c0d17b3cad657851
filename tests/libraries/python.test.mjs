import { runTable } from "./lib/table.mjs";

runTable("python");
