-- Why a task is held, at which step, and the owner who can end the hold.
ALTER TABLE work ADD COLUMN hold_reason text;
ALTER TABLE work ADD COLUMN hold_step text;
ALTER TABLE work ADD COLUMN hold_owner uuid;
