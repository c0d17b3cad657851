-- The package of the program whose data the class holds, and the keys of that program's deployment.
ALTER TABLE hosted_classes ADD COLUMN package TEXT;
ALTER TABLE hosted_classes ADD COLUMN deployment_keys TEXT NOT NULL DEFAULT '[]';

-- Whether a host that declares no access rule may go on serving the class to anyone.
ALTER TABLE hosted_classes ADD COLUMN is_public_by_default INTEGER NOT NULL DEFAULT 0;
UPDATE hosted_classes SET is_public_by_default = 1 WHERE needs_credential = 0;

-- The column `project` listed the programs' paths after the project's keys.
UPDATE hosted_classes SET project = substr(project, 1, instr(project, ',"location: ') - 1) || ']'
    WHERE instr(project, ',"location: ') > 0;
