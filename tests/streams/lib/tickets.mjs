// Tickets for a task's event stream.

export const events = { accept: "text/event-stream" };

export const make = (server, who, task, more = {}) =>
  server.request("POST", `/api/v1/tasks/${task.id}/stream-tickets`, { ...who, ...more });

/** The status of a stream that is asked for with a ticket, and given up at once. */
export async function look(server, task, ticket, headers = {}) {
  const control = new AbortController();
  const url = `${server.url}/api/v1/tasks/${task.id}/stream?ticket=${ticket}`;
  const { status } = await fetch(url, { headers: { ...events, ...headers }, signal: control.signal });
  control.abort();
  return status;
}
