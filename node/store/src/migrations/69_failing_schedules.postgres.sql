-- Until this time, the schedule counts as failing, because it has lost a run.
ALTER TABLE schedules ADD COLUMN failing_until bigint;
