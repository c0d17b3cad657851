-- The changing part of an allowance. Its key rises with each change (tables/rules/limit_counters.rs).
CREATE TABLE allowance_versions (
    id uuid NOT NULL,
    version bigint NOT NULL,
    owner uuid NOT NULL,
    claims bigint,
    state text NOT NULL,
    PRIMARY KEY (id, version)
) WITH (autovacuum_vacuum_scale_factor = 0.02);

-- Lets a statement that is sent together with COMMIT check what the node has assumed.
CREATE FUNCTION muster_require(holds boolean) RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    IF holds IS NOT TRUE THEN
        RAISE EXCEPTION 'the rules or webhooks have changed; the node reads them and tries again' USING ERRCODE = 'MU001';
    END IF;
    RETURN true;
END $$;

-- A stream that is stored together with its owner has the epoch 1, so no claim may draw that. Unlike nextval, a restart can be
-- rolled back, which `store copy` needs. It skips the epochs that an older node could draw after the check.
DO $$ BEGIN
    IF NOT (SELECT is_called FROM stream_epochs) THEN
        ALTER SEQUENCE stream_epochs RESTART WITH 1000000;
    END IF;
END $$;

-- A larger store gets these in the background (migrations/filter_indexes.rs).
DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM tasks OFFSET 50000) THEN
        CREATE INDEX IF NOT EXISTS tasks_by_capability ON tasks (lower(capability), id);
        CREATE INDEX IF NOT EXISTS tasks_by_external_client ON tasks (external_client, id) WHERE external_client IS NOT NULL;
        CREATE INDEX IF NOT EXISTS dead_letters_by_task ON dead_letters (task);
    END IF;
END $$;
