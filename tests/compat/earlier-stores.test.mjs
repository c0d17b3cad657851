// The stores of all other archives, against today's binary and libraries. They take too long for the part `clients`.

import { ARCHIVES, PREVIOUS_RELEASE } from "./archives.mjs";
import { testReopening } from "./reopening.mjs";

for (const name of ARCHIVES) if (name !== PREVIOUS_RELEASE) testReopening(name);
