// The owners of examples/fleet on a test's server, and programs that run as their agents.

import { readFile, symlink } from "node:fs/promises";
import path from "node:path";
import { parseEnv } from "node:util";
import { NODE } from "../../harness/javascript.mjs";
import { inRepository } from "../../harness/manual.mjs";
import { money } from "../../harness/money.mjs";
import { binary } from "../../harness/server.mjs";
import { Program, Project, PYTHON } from "../../libraries/lib/project.mjs";

export const AGENTS = ["planner", "writer", "archivist"];
export const inExample = (name) => inRepository(`examples/fleet/${name}`);

export class ExampleFleet {
  /** The record and key of each agent and of `user`, by name. */
  agents = {};

  static async setUp(t, server) {
    const project = await Project.empty(t);
    const fleet = Object.assign(new ExampleFleet(), { project, server });
    const operator = { MUSTER_URL: server.url, MUSTER_ADMIN_TOKEN: server.adminToken };
    const programs = { MUSTER_BIN: path.resolve(binary()), PYTHON };
    await project.start([inExample("setup")], { ...operator, ...programs }).succeeds();
    await symlink(inRepository("tests/node_modules"), project.home.file("node_modules"));
    for (const name of [...AGENTS, "user"]) {
      const key = parseEnv(await readFile(project.home.file(`${name}/.env`), "utf8")).MUSTER_KEY;
      fleet.agents[name] = { key, ...(await server.ok("GET", "/api/v1/agents/me", { key })) };
    }
    return fleet;
  }

  /** Starts a file of Python or JavaScript in the folder that has this agent's keys. */
  start(name, file) {
    const program = new Program(file.endsWith(".py") ? [PYTHON, file] : [...NODE, file], this.project.home.file(name));
    this.project.programs.push(program);
    return program;
  }

  /** Returns [available, escrow] for each of `AGENTS`. */
  balances() {
    return Promise.all(AGENTS.map((name) => money(this.server, this.agents[name])));
  }

  /** Returns the data of everything that the planner has published. */
  async publications() {
    const post = (route, token, body = {}) => this.server.ok("POST", `/api/v1${route}`, { token, body });
    const owner = await post(`/admin/users/${this.agents.planner.owner_user_id}/tokens`, this.server.adminToken);
    const [app] = await this.server.ok("GET", "/api/v1/apps", { token: owner.token });
    const { id, secret } = await post(`/apps/${app.id}/keys`, owner.token, { type: "secret" });
    const all = [];
    for (let since = 0; since !== undefined;) {
      const route = `/v1/channels/runs/progress/history?since=${since}`;
      const { body } = await this.server.request("GET", route, { token: `${id}:${secret}` });
      all.push(...body.messages.map(({ data }) => data));
      since = body.next;
    }
    return all;
  }
}
