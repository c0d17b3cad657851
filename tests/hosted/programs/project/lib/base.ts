import { Agent, type AgentNamespace, callable } from "agents";
import type { Tally } from "../server";

export interface Env {
  Tally: AgentNamespace<Tally>;
  GREETING: string;
}

export class Base<State> extends Agent<Env, State> {
  @callable()
  greet(): string {
    return `${this.env.GREETING}, ${this.ctx.id.name}`;
  }
}
