// The previous release's store, against today's binary and libraries.

import { PREVIOUS_RELEASE } from "./archives.mjs";
import { testReopening } from "./reopening.mjs";

testReopening(PREVIOUS_RELEASE);
