// The central cases of realtime channels, against every library. The fleet files run the others.

import { CENTRAL_CHANNEL_CASES } from "./lib/channel-cases.mjs";
import { runCases } from "./lib/fleet-cases.mjs";

for (const language of ["python", "typescript", "rust"]) runCases("channels", CENTRAL_CHANNEL_CASES, {}, language, 3);
