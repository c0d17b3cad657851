-- When the latest loss of a message for one of the app's durable groups was recorded.
ALTER TABLE apps ADD COLUMN lost_at bigint;
