// Sets the date of a process. Much of a store ends by itself after hours or days, and an archive is opened months later.

import { execFile } from "node:child_process";
import { promisify } from "node:util";

/** The environment of a process whose wall clock starts at `date`. */
export async function clockAt(date) {
  const FAKETIME = `@${date.toISOString().slice(0, 19).replace("T", " ")}`;
  const { stdout } = await promisify(execFile)("faketime", ["-f", FAKETIME, "printenv", "LD_PRELOAD"]);
  return { TZ: "UTC", FAKETIME, FAKETIME_DONT_FAKE_MONOTONIC: "1", LD_PRELOAD: stdout.trim() };
}
