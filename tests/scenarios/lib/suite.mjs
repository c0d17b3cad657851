// What the command needs in order to generate, run, shrink and print one kind of scenario.

import { runBatch } from "./batch.mjs";
import { generate } from "./generate.mjs";
import { FEATURES, withoutFeatures } from "./release.mjs";
import { trace } from "./report.mjs";
import { format } from "./scenario.mjs";
import { shrink } from "./shrink.mjs";

/** @typedef {typeof SCENARIOS} Suite */

export const SCENARIOS = { features: FEATURES, generate, withoutFeatures, runBatch, shrink, format, trace };
