-- How many rows each owner has of the kinds that are limited, so that adding one does not count them all. Triggers keep
-- it, and so do older nodes of a cluster. An owner without rows has none here.
CREATE TABLE row_counts (
    kind text NOT NULL,
    owner bytea NOT NULL,
    total bigint NOT NULL,
    PRIMARY KEY (kind, owner)
);

CREATE FUNCTION muster_count_row(of_kind text, of_owner bytea, change bigint) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    counted bigint;
BEGIN
    INSERT INTO row_counts VALUES (of_kind, of_owner, change)
    ON CONFLICT (kind, owner) DO UPDATE SET total = row_counts.total + change RETURNING total INTO counted;
    IF counted <= 0 THEN
        DELETE FROM row_counts WHERE kind = of_kind AND owner = of_owner;
    END IF;
END $$;

CREATE FUNCTION muster_count_agents() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' AND NEW.owner IS NOT NULL THEN
        PERFORM muster_count_row('agents', uuid_send(NEW.owner), 1);
    END IF;
    IF TG_OP <> 'INSERT' AND OLD.owner IS NOT NULL THEN
        PERFORM muster_count_row('agents', uuid_send(OLD.owner), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_agents AFTER INSERT OR DELETE ON agents FOR EACH ROW EXECUTE FUNCTION muster_count_agents();
CREATE TRIGGER count_agents_changed AFTER UPDATE OF owner ON agents
FOR EACH ROW WHEN (OLD.owner IS DISTINCT FROM NEW.owner) EXECUTE FUNCTION muster_count_agents();
INSERT INTO row_counts SELECT 'agents', uuid_send(agents.owner), count(*) FROM agents WHERE agents.owner IS NOT NULL GROUP BY 2;

CREATE FUNCTION muster_count_open_interventions() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' AND NEW.settled_at IS NULL THEN
        PERFORM muster_count_row('open_interventions', uuid_send(NEW.app), 1);
    END IF;
    IF TG_OP <> 'INSERT' AND OLD.settled_at IS NULL THEN
        PERFORM muster_count_row('open_interventions', uuid_send(OLD.app), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_open_interventions AFTER INSERT OR DELETE ON interventions FOR EACH ROW EXECUTE FUNCTION muster_count_open_interventions();
CREATE TRIGGER count_open_interventions_changed AFTER UPDATE OF settled_at ON interventions
FOR EACH ROW WHEN (OLD.settled_at IS DISTINCT FROM NEW.settled_at) EXECUTE FUNCTION muster_count_open_interventions();
INSERT INTO row_counts SELECT 'open_interventions', uuid_send(interventions.app), count(*) FROM interventions WHERE interventions.settled_at IS NULL GROUP BY 2;

CREATE FUNCTION muster_count_app_channels() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' THEN
        PERFORM muster_count_row('app_channels', uuid_send(NEW.app), 1);
    END IF;
    IF TG_OP <> 'INSERT' THEN
        PERFORM muster_count_row('app_channels', uuid_send(OLD.app), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_app_channels AFTER INSERT OR DELETE ON app_channels FOR EACH ROW EXECUTE FUNCTION muster_count_app_channels();
INSERT INTO row_counts SELECT 'app_channels', uuid_send(app_channels.app), count(*) FROM app_channels GROUP BY 2;

CREATE FUNCTION muster_count_work_groups() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' THEN
        PERFORM muster_count_row('work_groups', uuid_send(NEW.app), 1);
    END IF;
    IF TG_OP <> 'INSERT' THEN
        PERFORM muster_count_row('work_groups', uuid_send(OLD.app), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_work_groups AFTER INSERT OR DELETE ON work_groups FOR EACH ROW EXECUTE FUNCTION muster_count_work_groups();
INSERT INTO row_counts SELECT 'work_groups', uuid_send(work_groups.app), count(*) FROM work_groups GROUP BY 2;

CREATE FUNCTION muster_count_live_payment_channels() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' AND NEW.status IN ('pending', 'open', 'disputed') THEN
        PERFORM muster_count_row('live_payment_channels', uuid_send(NEW.agent_a), 1);
    END IF;
    IF TG_OP <> 'INSERT' AND OLD.status IN ('pending', 'open', 'disputed') THEN
        PERFORM muster_count_row('live_payment_channels', uuid_send(OLD.agent_a), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_live_payment_channels AFTER INSERT OR DELETE ON payment_channels FOR EACH ROW EXECUTE FUNCTION muster_count_live_payment_channels();
CREATE TRIGGER count_live_payment_channels_changed AFTER UPDATE OF status ON payment_channels
FOR EACH ROW WHEN (OLD.status IS DISTINCT FROM NEW.status) EXECUTE FUNCTION muster_count_live_payment_channels();
INSERT INTO row_counts SELECT 'live_payment_channels', uuid_send(payment_channels.agent_a), count(*) FROM payment_channels WHERE payment_channels.status IN ('pending', 'open', 'disputed') GROUP BY 2;

CREATE FUNCTION muster_count_stream_tickets() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' THEN
        PERFORM muster_count_row('stream_tickets', uuid_send(coalesce(NEW.owner_agent, NEW.owner_user)), 1);
    END IF;
    IF TG_OP <> 'INSERT' THEN
        PERFORM muster_count_row('stream_tickets', uuid_send(coalesce(OLD.owner_agent, OLD.owner_user)), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_stream_tickets AFTER INSERT OR DELETE ON stream_tickets FOR EACH ROW EXECUTE FUNCTION muster_count_stream_tickets();
INSERT INTO row_counts SELECT 'stream_tickets', uuid_send(coalesce(stream_tickets.owner_agent, stream_tickets.owner_user)), count(*) FROM stream_tickets GROUP BY 2;

CREATE FUNCTION muster_count_hosted_timers() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    IF TG_OP <> 'DELETE' THEN
        PERFORM muster_count_row('hosted_timers', convert_to(NEW.class || '/' || NEW.name, 'UTF8'), 1);
    END IF;
    IF TG_OP <> 'INSERT' THEN
        PERFORM muster_count_row('hosted_timers', convert_to(OLD.class || '/' || OLD.name, 'UTF8'), -1);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER count_hosted_timers AFTER INSERT OR DELETE ON hosted_timers FOR EACH ROW EXECUTE FUNCTION muster_count_hosted_timers();
INSERT INTO row_counts SELECT 'hosted_timers', convert_to(hosted_timers.class || '/' || hosted_timers.name, 'UTF8'), count(*) FROM hosted_timers GROUP BY 2;

CREATE INDEX hosted_timers_alike ON hosted_timers (class, name, likeness);
CREATE INDEX app_keys_live ON app_keys (app) WHERE revoked_at IS NULL;
CREATE INDEX credentials_live ON credentials (coalesce(agent, user_id), coalesce(expires_at, 9223372036854775807))
WHERE revoked_at IS NULL;
CREATE INDEX stream_tickets_to_evict ON stream_tickets (coalesce(owner_agent, owner_user), is_used DESC, expires_at);
