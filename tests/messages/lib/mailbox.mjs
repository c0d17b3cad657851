// An agent's channel of messages, with all that comes on it.

import { collect, connect, join, LATEST, push } from "../../harness/phoenix.mjs";

/** Joins it, and adds what closes its socket to `open`. `takes` says which messages are acknowledged as they come. */
export async function mailbox(
  open,
  server,
  agent,
  { takes = () => false, mount = "/user_socket", params, topic, ...options } = {},
) {
  const credential = params ?? { agent_id: agent.id, token: await server.session(agent) };
  const socket = await connect(LATEST, server, mount, credential, {
    rejoinAfterMs: () => 50,
    reconnectAfterMs: () => 50,
    timeout: 30_000,
    ...options,
  });
  open.push(() => socket.disconnect());
  const channel = socket.channel(topic ?? `messages:${agent.id}`, {});
  const box = { socket, channel, seen: [], statuses: collect(channel, "message_status"), errors: [] };
  channel.on("new_message", (message) => {
    box.seen.push(message);
    if (takes(message)) box.ack(message.id);
  });
  channel.onError((reason) => box.errors.push(reason));
  box.ack = (message_id) => push(channel, "acknowledge", { message_id });
  box.reject = (message_id, reason) => push(channel, "reject", { message_id, reason });
  box.send = (to, message) =>
    push(channel, "send_message", { to_agent_id: to.id, type: "note", payload: {}, ...message });
  box.numbers = () => box.seen.map(({ payload }) => payload.n);
  // In the order of their first pushes. A message is pushed again if its acknowledgement takes a second.
  box.ids = () => [...new Set(box.seen.map(({ id }) => id))];
  box.of = (id) => box.seen.filter((message) => message.id === id);
  box.joined = await join(channel);
  return box;
}
