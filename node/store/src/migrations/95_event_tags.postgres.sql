-- The tags to which the event was sent, for as long as a later descendant may inherit the event.
ALTER TABLE task_events ADD COLUMN tags bytea;
