// How an answer differs from what a release answered.

/** What changes by itself, with time or because nobody is connected any more. */
const MOVING = new Set([
  "last_seen_at",
  "online",
  "retry_count",
  "available_for_hire",
  "delivered_at",
  "updated_at",
  "failure_rate",
]);
/** Places that depend on when and where the node is asked, although other fields of their names do not. */
const MOVING_PLACES = [
  // The end of the period that figures are of.
  /^\/analytics\/.*\.to$/,
  // An agent card has the node's address.
  /agent-card\.json\.supportedInterfaces\.\d+\.url$/,
];

/** How an answer differs from what it was: a line each. Fields may have come; what was null may be absent. */
export function differences(then, now, at = "") {
  const field = at.split(".").at(-1);
  if (MOVING.has(field) || MOVING_PLACES.some((place) => place.test(at))) return [];
  if (then === null || typeof then !== "object") {
    const same = then === now || (then === null && now === undefined);
    return same ? [] : [`${at}: ${JSON.stringify(then)} is now ${JSON.stringify(now)}`];
  }
  if (Array.isArray(then)) {
    if (!Array.isArray(now) || now.length !== then.length)
      return [`${at}: ${then.length} entries are now ${now?.length}`];
    return then.flatMap((item, n) => differences(item, now[n], `${at}.${n}`));
  }
  return Object.entries(then).flatMap(([name, value]) => {
    // The duration of a step grows while it waits.
    if (name === "duration_ms" && then.status === "waiting" && typeof now?.[name] === "number") return [];
    const has = now !== null && typeof now === "object" && name in now;
    if (!has) return value === null ? [] : [`${at}.${name} is gone`];
    return differences(value, now[name], `${at}.${name}`);
  });
}

const UUID = /[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}/g;
/** The id of a tool call at OpenAI's door has its task's id in base64. */
const CALL_ID = /(?<="call_)[\w-]{22}(?=_\d+")/g;
const TIMESTAMP = /\d{4}-\d\d-\d\dT[\d:.]+Z/g;

/** A value with fixed tokens for its conversation's name, its times and its ids. Ids that were equal stay equal. */
export function withFixedTokens(value, conversation) {
  const ids = [];
  function tokenOf(id) {
    if (!ids.includes(id)) ids.push(id);
    return `<id ${ids.indexOf(id) + 1}>`;
  }
  const text = JSON.stringify(value)
    .replaceAll(conversation, "<conversation>")
    .replaceAll(UUID, tokenOf)
    .replaceAll(CALL_ID, tokenOf)
    .replaceAll(TIMESTAMP, "<time>")
    // OpenAI's time is in seconds.
    .replaceAll(/"created":\d+/g, '"created":"<seconds>"');
  return JSON.parse(text);
}
