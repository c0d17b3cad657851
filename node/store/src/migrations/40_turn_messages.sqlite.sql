-- Chat clients name a turn by the id of its message.
CREATE INDEX turns_by_message ON turns (conversation, message_id) WHERE message_id IS NOT NULL;
