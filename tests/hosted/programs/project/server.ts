// A project as it is written for the hosted platform: TypeScript, decorators, a bundler's imports, a default export.

import {
  callable,
  getAgentByName,
  routeAgentRequest,
  type Connection,
  type StreamingResponse,
  type Task,
} from "agents";
import { Base, type Env } from "@lib/base";
import { Step } from "./lib/step";

export class Tally extends Base<{ total: number }> {
  static options = { access: "anyone", marketplace: false };
  initialState = { total: 0 };

  @callable({ description: "Adds to the total" })
  add(amount: number = Step.One): number {
    this.sql`CREATE TABLE IF NOT EXISTS steps (amount); INSERT INTO steps VALUES (${amount})`;
    this.setState(this.sql<{ total: number }>`SELECT sum(amount) AS total FROM steps`[0]);
    return this.state.total;
  }

  @callable()
  async addAt(name: string): Promise<number> {
    const other = await getAgentByName(this.env.Tally, name);
    // @ts-expect-error A stub knows the types of the arguments.
    void (() => other.add("ten"));
    return other.add(Step.Ten);
  }

  @callable({ streaming: true })
  report(stream: StreamingResponse) {
    stream.end(this.state);
  }

  onTask(task: Task<{ amount: number }>) {
    return this.add(task.input.amount);
  }

  onError(connection: Connection, error: unknown) {
    console.error(connection.id, error);
  }
}

export default {
  fetch: async (request: Request, env: Env) =>
    (await routeAgentRequest(request, env)) ?? new Response(null, { status: 404 }),
};
