-- The keys of the project whose data a class holds, as a JSON array. The next host fills in an empty list.
ALTER TABLE hosted_classes ADD COLUMN project text NOT NULL DEFAULT '[]';
