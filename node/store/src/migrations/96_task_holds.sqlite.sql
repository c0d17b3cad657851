-- Why a task is held, at which step, and the owner who can end the hold.
ALTER TABLE work ADD COLUMN hold_reason TEXT;
ALTER TABLE work ADD COLUMN hold_step TEXT;
ALTER TABLE work ADD COLUMN hold_owner BLOB;
