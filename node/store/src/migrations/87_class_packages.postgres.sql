-- The package of the program whose data the class holds, and the keys of that program's deployment.
ALTER TABLE hosted_classes ADD COLUMN package text;
ALTER TABLE hosted_classes ADD COLUMN deployment_keys text NOT NULL DEFAULT '[]';

-- Whether a host that declares no access rule may go on serving the class to anyone.
ALTER TABLE hosted_classes ADD COLUMN is_public_by_default boolean NOT NULL DEFAULT false;
UPDATE hosted_classes SET is_public_by_default = true WHERE NOT needs_credential;

-- The column `project` listed the programs' paths after the project's keys.
UPDATE hosted_classes SET project = substr(project, 1, strpos(project, ',"location: ') - 1) || ']'
    WHERE strpos(project, ',"location: ') > 0;
