-- Until this time, the schedule counts as failing, because it has lost a run.
ALTER TABLE schedules ADD COLUMN failing_until bigint;
CREATE INDEX schedules_by_failure ON schedules (failing_until, client) WHERE failing_until IS NOT NULL;
