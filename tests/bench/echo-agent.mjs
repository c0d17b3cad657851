// The hosted side of the comparison.

import { Agent } from "muster-agents";

export class Echo extends Agent {
  onMessage(connection, message) {
    connection.send(message);
  }
}
