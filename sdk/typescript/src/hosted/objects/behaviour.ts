// The behaviour that depends on a Cloudflare project's compatibility date and flags. Everything else follows the newest
// date.

export const behaviour = { deleteAllDeletesAlarm: true, binaryType: "blob" };
