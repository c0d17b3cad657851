// A child's `variant` is the hash of its capability and its agreement. Records of format 0 do not have it.

import type { StepRecord } from "../worker/replay/records.js";

/** Whether the record belongs to whichever call has its position. */
export const fitsAnyVariant = ({ state }: StepRecord): boolean => state?.variant === undefined;
