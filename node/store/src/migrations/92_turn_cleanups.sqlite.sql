-- The last turn that may have left cleanups, for which the next turn waits.
ALTER TABLE conversations ADD COLUMN turn_with_cleanups TEXT;
