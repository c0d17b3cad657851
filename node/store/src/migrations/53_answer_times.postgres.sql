-- When the question of an `answer` part was answered or expired. Older nodes leave it empty.
ALTER TABLE server_parts ADD COLUMN answered_at bigint;
