// Ids as the API writes them.

export const UUID = /^[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}$/;

/** Well-formed, and given to nothing. */
export const UNKNOWN_ID = "01a00000-0000-7000-8000-000000000000";
