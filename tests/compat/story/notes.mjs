// The hosted agent of the story: it has a state, a database and timers.

import { Agent } from "muster-agents";

export class Notes extends Agent {
  static options = { access: "credential" };
  initialState = { notes: 0, reminders: [] };

  remind(payload) {
    this.setState({ ...this.state, reminders: [...this.state.reminders, payload] });
  }

  async onRequest(request) {
    if (request.method === "POST") {
      this.sql`CREATE TABLE notes (text TEXT, data BLOB, n REAL)`;
      for (let n = 0; n < 40; n += 1)
        this.sql`INSERT INTO notes VALUES (${`note ${n} é😀`}, zeroblob(500), ${n + 0.5})`;
      this.setState({ ...this.state, notes: 40 });
      await this.schedule(3_600, "remind", { after: "an hour" });
      await this.schedule("0 0 29 2 *", "remind", { on: "leap days" });
      await this.scheduleEvery(86_400, "remind", { every: "day" });
    }
    const rows = this.sql`SELECT text, length(data) AS bytes, n FROM notes ORDER BY rowid`;
    return Response.json({ state: this.state, rows, timers: this.getSchedules() });
  }
}
