// The first page of each list and single filter. A filter matches either a large part of the history, or as few tasks
// in a long history as in a short one.

import { cookieOf, endpointOf, LISTS } from "../../harness/admin.mjs";

/** Returns `[name, path, headers]` for each request. `large` has the history, and `small` has a few tasks. */
export async function requestsOf({ server, large, small, parent }) {
  const since = new Date(Date.now() - 3_600_000).toISOString();
  const shared = [
    "",
    "status=completed",
    "status=failed",
    "status=cancelled",
    "status=pending",
    "capability=chat",
    "capability=rare",
    "capability=none",
    "tags=plan=pro",
    "tags=order=7",
    "tags=order=none",
    "error_type=Rare",
    "failed_step=none",
    `created_after=${since}`,
    "created_before=2020-01-01T00:00:00Z",
    `agent_id=${large.worker.id}`,
    `agent_id=${small.worker.id}`,
  ];
  const ofApi = [
    ...shared,
    "role=client",
    "role=provider",
    "external_client=rare",
    "external_client=regular",
    `provider_agent_id=${large.worker.id}`,
    `parent_task_id=${parent}`,
    "descendants=true",
  ].map((filter) => `tasks?${filter}`);
  const lists = [...ofApi, "tasks/dead-letters?", "conversations?", "conversations?external_client=regular"];
  lists.push("questions?", "queues?", "queues/parked?", "schedules?", "messages?", "messages?status=queued");
  lists.push("usage?tags=order=7", "usage?tags=user=rare");
  const ofConsole = [
    ...[...shared, "q=rare", "q=regular", `q=${parent}`, "status=open", "status=stuck", "status=dead_letter"].map(
      (filter) => `tasks?${filter}`,
    ),
    ...[...LISTS.filter((name) => name !== "tasks"), "overview"].map((name) => `${name}?`),
  ];
  const callers = { operator: server.adminToken, user: large.owner.token, "small user": small.owner.token };
  const requests = [];
  const add = (who, path, headers) =>
    requests.push([`${who}: ${path.replace(/=\w{8}-[\w-]{23}|T[\d:.]+Z/, "=…")}`, path, headers]);
  for (const [who, token] of Object.entries({
    agent: large.site.key,
    "small agent": small.site.key,
    user: large.owner.token,
  })) {
    for (const list of lists.filter((list) => who !== "user" || /^(tasks|messages)\?(?!role|descendants)/.test(list))) {
      add(who, `/api/v1/${list}&limit=20`, { authorization: `Bearer ${token}` });
    }
  }
  for (const [who, token] of Object.entries(callers)) {
    for (const list of ofConsole) {
      const [name, filter] = list.split("?");
      add(who, `/api/v1${endpointOf(name)}?${filter}`, { authorization: `Bearer ${token}` });
    }
    const cookie = await cookieOf(server, token);
    for (const page of ["", "tasks", `agents/${(who === "small user" ? small : large).worker.id}`]) {
      add(who, `/console/${page}`, { cookie });
    }
  }
  return requests;
}
