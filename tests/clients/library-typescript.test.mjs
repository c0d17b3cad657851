import { runTable } from "./libraries/table.mjs";

runTable("typescript");
