// A strict agent of the marketplace.

import { Agent } from "muster-agents";

export class StrictProvider extends Agent {
  static options = { strict: true };

  onTask(task) {
    console.log(`task ${task.id} at ${this.name}`);
  }
}
