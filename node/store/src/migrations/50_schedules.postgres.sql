-- muster-protocol, tasks::schedules::schedule::Schedule. `owner` is a hash of `client` and `external_client`.
CREATE TABLE schedules (
    id uuid PRIMARY KEY,
    owner uuid NOT NULL,
    client uuid NOT NULL,
    external_client text,
    name text NOT NULL,
    conversation uuid,
    next_at bigint,
    is_paused boolean NOT NULL,
    last_task uuid,
    due_at bigint,
    version bigint NOT NULL,
    updated_at bigint NOT NULL,
    runs bytea NOT NULL,
    definition bytea NOT NULL
);
CREATE INDEX schedules_by_due ON schedules (due_at, client) WHERE due_at IS NOT NULL;
CREATE INDEX schedules_by_owner ON schedules (owner, id);
CREATE INDEX schedules_by_client ON schedules (client, id);
CREATE INDEX schedules_by_conversation ON schedules (conversation) WHERE conversation IS NOT NULL;

CREATE FUNCTION muster_count_schedules() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP = 'INSERT' THEN
        PERFORM muster_count_row('schedules', uuid_send(NEW.client), 1);
    ELSE
        PERFORM muster_count_row('schedules', uuid_send(OLD.client), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_schedules AFTER INSERT OR DELETE ON schedules FOR EACH ROW EXECUTE FUNCTION muster_count_schedules();
