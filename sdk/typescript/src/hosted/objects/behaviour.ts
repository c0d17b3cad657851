// What depends on a project's compatibility date and flags. All else behaves as at the newest date.

export const behaviour = { deleteAllDeletesAlarm: true, binaryType: "blob" };
