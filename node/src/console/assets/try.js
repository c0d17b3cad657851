// The "Try it" page: a small Phoenix client that shows every frame.

import { append, element, socketUrl } from "./console.js";

const HEARTBEAT_MS = 25_000;

/** @type {{ main?: WebSocket, agent?: WebSocket }} */
let sockets = {};
let key = "";
let lastRef = 0;
let joined = { topic: "", ref: "" };
let watchedTopic = "";

/** @param {string} line */
const log = (line) => append(element("frames"), `${line}\n`);

/**
 * Pushes an event on the topic that was joined last.
 * @param {string} event
 * @param {unknown} payload
 */
function push(event, payload) {
  const frame = JSON.stringify([joined.ref, String((lastRef += 1)), joined.topic, event, payload]);
  const socket = /^(agent|task_stream):/.test(joined.topic) ? sockets.agent : sockets.main;
  socket?.send(frame);
  log(`→ ${frame}`);
}

/** @param {string} topic */
function join(topic, params = {}) {
  joined = { topic, ref: String(lastRef + 1) };
  push("phx_join", params);
}

/** @param {string} frame */
function receive(frame) {
  /** @type {[string | null, string | null, string, string, { content?: string }]} */
  const [, , topic, event, payload] = JSON.parse(frame);
  if (topic !== "phoenix") log(`← ${frame}`);
  if (topic !== watchedTopic) return;
  if (event === "stream.chunk") append(element("output"), payload.content ?? "");
  if (event === "stream.restart") element("output").replaceChildren();
}

/**
 * @param {string} id
 * @param {(field: (name: string) => string) => void | Promise<void>} handle
 */
function onSubmit(id, handle) {
  const form = /** @type {HTMLFormElement} */ (element(id));
  form.addEventListener("submit", async (event) => {
    event.preventDefault();
    const fields = new FormData(form);
    try {
      await handle((name) => String(fields.get(name)).trim());
    } catch (error) {
      log(String(error));
    }
  });
}

/** @param {string} path */
function open(path) {
  // The key is sent as a WebSocket subprotocol, so that it does not appear in URLs or proxy logs.
  const bearer = `base64url.bearer.phx.${btoa(key).replaceAll("=", "")}`;
  const socket = new WebSocket(socketUrl(`${path}/websocket?vsn=2.0.0`), ["phoenix", bearer]);
  const heartbeat = setInterval(
    () => socket.send(JSON.stringify([null, "0", "phoenix", "heartbeat", {}])),
    HEARTBEAT_MS,
  );

  /** @param {string} message */
  const report = (message) => {
    const current = Object.values(sockets);
    element("connected").toggleAttribute(
      "disabled",
      current.some(({ readyState }) => readyState !== WebSocket.OPEN),
    );
    if (current.includes(socket)) log(message);
  };

  socket.onmessage = ({ data }) => receive(data);
  socket.onopen = () => report(`Connected to ${path}.`);
  socket.onclose = ({ reason }) => {
    clearInterval(heartbeat);
    report(
      `Not connected to ${path}: ${reason || "check that you entered an agent key, and that http.origins allows this page"}.`,
    );
  };
  return socket;
}

onSubmit("connect", (field) => {
  key = field("key");
  joined = { topic: "", ref: "" };
  for (const socket of Object.values(sockets)) socket.close();
  sockets = { main: open("/socket"), agent: open("/socket/agent") };
});

onSubmit("join", (field) => join(field("topic")));

onSubmit("push", (field) =>
  joined.topic ? push(field("event"), JSON.parse(field("payload"))) : log("Join a topic first."),
);

onSubmit("watch", (field) => {
  watchedTopic = `task_stream:${field("task").toLowerCase()}`;
  element("output").replaceChildren();
  join(watchedTopic, { after_seq: 0 });
});

onSubmit("send", async (field) => {
  const body = JSON.stringify({ to_agent_id: field("to"), type: "note", payload: { text: field("text") } });
  log(`→ POST /api/v1/messages ${body}`);
  const response = await fetch("/api/v1/messages", {
    method: "POST",
    headers: { "x-api-key": key, "content-type": "application/json" },
    body,
  });
  log(`← ${response.status} ${await response.text()}`);
});
