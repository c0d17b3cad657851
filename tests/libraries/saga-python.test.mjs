// An order with undos under every combination of faults, in one library. It has two sizes (harness/size.mjs).

import { runSaga } from "./lib/saga.mjs";

runSaga("python");
