-- The prices of an agent's capabilities, and the messages, offers and votes that its workers handle.
ALTER TABLE agents ADD COLUMN handlers bytea;
-- The base price that the agent has set, while the price of a handler raises `base_price` above it.
ALTER TABLE agents ADD COLUMN own_base_price bigint;

-- The messages whose handlers have not ended. They still count against their recipient's mailbox.
CREATE TABLE handled_messages (
    task uuid PRIMARY KEY,
    to_agent uuid NOT NULL,
    from_agent uuid NOT NULL,
    bytes bigint NOT NULL
);
CREATE INDEX handled_messages_by_recipient ON handled_messages (to_agent);

-- The negotiations and votes that a task waits for. A negotiation has zeros as its team. Every change raises `revision` and makes
-- the row due, until the task has got an event about it.
CREATE TABLE deal_waits (
    deal uuid NOT NULL,
    team uuid NOT NULL,
    task uuid NOT NULL,
    agent uuid NOT NULL,
    ends_at bigint NOT NULL,
    due_at bigint NOT NULL,
    revision bigint NOT NULL,
    result bytea,
    PRIMARY KEY (deal, team)
);
CREATE INDEX deal_waits_by_task ON deal_waits (task);
CREATE INDEX deal_waits_due ON deal_waits (due_at);

-- The payment channels of which an agent is reminded when it joins.
CREATE INDEX payment_channels_due_of_a ON payment_channels (agent_a, due_at) WHERE due_at IS NOT NULL;
CREATE INDEX payment_channels_due_of_b ON payment_channels (agent_b, due_at) WHERE due_at IS NOT NULL;
