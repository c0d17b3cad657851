-- A later rewrite gives every open task a queue entry, by which workers find it.
DROP INDEX tasks_unqueued;
