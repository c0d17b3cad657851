// Settings that depend on a Cloudflare project's compatibility date and flags. In all other respects, Muster behaves as
// Cloudflare does for the newest compatibility date.

export const behaviour = { deleteAllDeletesAlarm: true, binaryType: "blob" };
