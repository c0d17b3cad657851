// An agent that stores references to files.

import { Agent, callable } from "muster-agents";

export class Album extends Agent {
  @callable() show(text) {
    this.setState({ text });
  }

  @callable() store(texts) {
    this.sql`CREATE TABLE IF NOT EXISTS notes (text TEXT)`;
    for (const text of texts) this.sql`INSERT INTO notes VALUES (${text})`;
  }

  @callable() forget() {
    this.sql`DELETE FROM notes WHERE text <> ''`;
  }

  @callable() async showLater(seconds, text) {
    await this.schedule(seconds, "show", text);
  }
}
