// How agents find, message, hire and pay each other, against one library.

import { runFleetTable } from "./lib/fleet-cases.mjs";

runFleetTable("python");
