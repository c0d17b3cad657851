// Staff tokens, and the secrets that a viewer must never read.

/** Matches every kind of secret that Muster issues. */
export const SECRET = /(?:(?:ap|as|cb|op|sf|st|sk_secret|whsec)_|signature=)[\w-]{40,}/;

/** Creates a staff token, and returns `{ token, credential }`. */
export const staffToken = (server, name, role, more = {}) =>
  server.ok("POST", "/api/v1/admin/staff-tokens", { token: server.adminToken, body: { name, role, ...more } });
