// What the tests of long-polling share.

import { PATIENCE_MS } from "../../harness/server.mjs";

/** A window that outlasts a test's patience, so no GET that is answered has waited for its end. */
export const LONG = `limits.longpoll_window_ms=${1.5 * PATIENCE_MS}`;

export const AGENT = "/socket/agent/longpoll";
export const heartbeat = (ref, payload = {}) => [null, ref, "phoenix", "heartbeat", payload];
export const refs = (poller) => poller.messages.map((message) => message[1]);
export const alive = async (poller) => (await poller.post([])).body.status === 200;
