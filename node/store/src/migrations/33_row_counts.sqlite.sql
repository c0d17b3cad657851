-- How many rows each owner has of the kinds that are limited, so that adding one does not count them all. Triggers keep
-- it, and so do older nodes of a cluster. An owner without rows has none here.
CREATE TABLE row_counts (
    kind TEXT NOT NULL,
    owner BLOB NOT NULL,
    total INTEGER NOT NULL,
    PRIMARY KEY (kind, owner)
) STRICT, WITHOUT ROWID;

CREATE TRIGGER row_counts_drop_empty AFTER UPDATE ON row_counts WHEN NEW.total = 0 AND OLD.total > 0
BEGIN
    DELETE FROM row_counts WHERE kind = NEW.kind AND owner = NEW.owner;
END;

INSERT INTO row_counts SELECT 'agents', agents.owner, count(*) FROM agents WHERE agents.owner IS NOT NULL GROUP BY 2;
CREATE TRIGGER count_agents_added AFTER INSERT ON agents BEGIN
    INSERT INTO row_counts SELECT 'agents', NEW.owner, 1 WHERE NEW.owner IS NOT NULL ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_agents_removed AFTER DELETE ON agents BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'agents' AND owner = OLD.owner AND OLD.owner IS NOT NULL;
END;
CREATE TRIGGER count_agents_changed AFTER UPDATE OF owner ON agents WHEN OLD.owner IS DISTINCT FROM NEW.owner BEGIN
    INSERT INTO row_counts SELECT 'agents', NEW.owner, 1 WHERE NEW.owner IS NOT NULL ON CONFLICT DO UPDATE SET total = total + 1;
    UPDATE row_counts SET total = total - 1 WHERE kind = 'agents' AND owner = OLD.owner AND OLD.owner IS NOT NULL;
END;

INSERT INTO row_counts SELECT 'open_interventions', interventions.app, count(*) FROM interventions WHERE interventions.settled_at IS NULL GROUP BY 2;
CREATE TRIGGER count_open_interventions_added AFTER INSERT ON interventions BEGIN
    INSERT INTO row_counts SELECT 'open_interventions', NEW.app, 1 WHERE NEW.settled_at IS NULL ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_open_interventions_removed AFTER DELETE ON interventions BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'open_interventions' AND owner = OLD.app AND OLD.settled_at IS NULL;
END;
CREATE TRIGGER count_open_interventions_changed AFTER UPDATE OF settled_at ON interventions WHEN OLD.settled_at IS DISTINCT FROM NEW.settled_at BEGIN
    INSERT INTO row_counts SELECT 'open_interventions', NEW.app, 1 WHERE NEW.settled_at IS NULL ON CONFLICT DO UPDATE SET total = total + 1;
    UPDATE row_counts SET total = total - 1 WHERE kind = 'open_interventions' AND owner = OLD.app AND OLD.settled_at IS NULL;
END;

INSERT INTO row_counts SELECT 'app_channels', app_channels.app, count(*) FROM app_channels GROUP BY 2;
CREATE TRIGGER count_app_channels_added AFTER INSERT ON app_channels BEGIN
    INSERT INTO row_counts SELECT 'app_channels', NEW.app, 1 WHERE true ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_app_channels_removed AFTER DELETE ON app_channels BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'app_channels' AND owner = OLD.app;
END;

INSERT INTO row_counts SELECT 'work_groups', work_groups.app, count(*) FROM work_groups GROUP BY 2;
CREATE TRIGGER count_work_groups_added AFTER INSERT ON work_groups BEGIN
    INSERT INTO row_counts SELECT 'work_groups', NEW.app, 1 WHERE true ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_work_groups_removed AFTER DELETE ON work_groups BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'work_groups' AND owner = OLD.app;
END;

INSERT INTO row_counts SELECT 'live_payment_channels', payment_channels.agent_a, count(*) FROM payment_channels WHERE payment_channels.status IN ('pending', 'open', 'disputed') GROUP BY 2;
CREATE TRIGGER count_live_payment_channels_added AFTER INSERT ON payment_channels BEGIN
    INSERT INTO row_counts SELECT 'live_payment_channels', NEW.agent_a, 1 WHERE NEW.status IN ('pending', 'open', 'disputed') ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_live_payment_channels_removed AFTER DELETE ON payment_channels BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'live_payment_channels' AND owner = OLD.agent_a AND OLD.status IN ('pending', 'open', 'disputed');
END;
CREATE TRIGGER count_live_payment_channels_changed AFTER UPDATE OF status ON payment_channels WHEN OLD.status IS DISTINCT FROM NEW.status BEGIN
    INSERT INTO row_counts SELECT 'live_payment_channels', NEW.agent_a, 1 WHERE NEW.status IN ('pending', 'open', 'disputed') ON CONFLICT DO UPDATE SET total = total + 1;
    UPDATE row_counts SET total = total - 1 WHERE kind = 'live_payment_channels' AND owner = OLD.agent_a AND OLD.status IN ('pending', 'open', 'disputed');
END;

INSERT INTO row_counts SELECT 'stream_tickets', coalesce(stream_tickets.owner_agent, stream_tickets.owner_user), count(*) FROM stream_tickets GROUP BY 2;
CREATE TRIGGER count_stream_tickets_added AFTER INSERT ON stream_tickets BEGIN
    INSERT INTO row_counts SELECT 'stream_tickets', coalesce(NEW.owner_agent, NEW.owner_user), 1 WHERE true ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_stream_tickets_removed AFTER DELETE ON stream_tickets BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'stream_tickets' AND owner = coalesce(OLD.owner_agent, OLD.owner_user);
END;

INSERT INTO row_counts SELECT 'hosted_timers', CAST(hosted_timers.class || '/' || hosted_timers.name AS BLOB), count(*) FROM hosted_timers GROUP BY 2;
CREATE TRIGGER count_hosted_timers_added AFTER INSERT ON hosted_timers BEGIN
    INSERT INTO row_counts SELECT 'hosted_timers', CAST(NEW.class || '/' || NEW.name AS BLOB), 1 WHERE true ON CONFLICT DO UPDATE SET total = total + 1;
END;
CREATE TRIGGER count_hosted_timers_removed AFTER DELETE ON hosted_timers BEGIN
    UPDATE row_counts SET total = total - 1 WHERE kind = 'hosted_timers' AND owner = CAST(OLD.class || '/' || OLD.name AS BLOB);
END;

CREATE INDEX hosted_timers_alike ON hosted_timers (class, name, likeness);
CREATE INDEX app_keys_live ON app_keys (app) WHERE revoked_at IS NULL;
CREATE INDEX credentials_live ON credentials (coalesce(agent, user_id), coalesce(expires_at, 9223372036854775807))
WHERE revoked_at IS NULL;
CREATE INDEX stream_tickets_to_evict ON stream_tickets (coalesce(owner_agent, owner_user), is_used DESC, expires_at);
