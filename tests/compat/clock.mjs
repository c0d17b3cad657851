// Sets the date of a process. Much of a store ends by itself after hours or days, and an archive is opened months later.

// The `faketime` command would name it too, but fails if a killed process with its pid has left a semaphore behind.
const LD_PRELOAD = "/usr/$LIB/faketime/libfaketime.so.1";
/** With libfaketime's "fix", a timed wait returns at once, and the allocator's background threads spin. */
const REAL_MONOTONIC_CLOCK = { FAKETIME_DONT_FAKE_MONOTONIC: "1", FAKETIME_FORCE_MONOTONIC_FIX: "0" };

/** The environment of a process whose wall clock starts at `date`. */
export function clockAt(date) {
  const FAKETIME = `@${date.toISOString().slice(0, 19).replace("T", " ")}`;
  return { TZ: "UTC", FAKETIME, ...REAL_MONOTONIC_CLOCK, LD_PRELOAD };
}

/** The environment of a process whose wall clock is ahead by the seconds that `file` has at the moment, as in "+60". */
export function clockInFile(file) {
  return { TZ: "UTC", FAKETIME_TIMESTAMP_FILE: file, FAKETIME_NO_CACHE: "1", ...REAL_MONOTONIC_CLOCK, LD_PRELOAD };
}

/** The time of a node that has `drills.enabled`, which includes all moves of its clock. */
export const timeOf = async (server) => new Date((await server.advanceClock(0)).now);
