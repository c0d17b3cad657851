// Tells the format of a step record. This folder has all the code that reads only formats 0 and 1. A task can stay
// parked for ever, so the library must still continue the tasks that have such records.
//
// | Format | The record's `state` has | Written by |
// | --- | --- | --- |
// | 0 | neither `language` nor `format` | the builds of 0.1.0 before 80a154e, and the conversion of a checkpoint |
// | 1 | `language` | the build 80a154e of 0.1.0, and 0.2.0 |
// | 2 | `language` and `format` | 0.3.0 |

import type { RecordState } from "../worker/replay/records.js";

export const formatOf = (state: RecordState | undefined): number => state?.format ?? (state?.language ? 1 : 0);
