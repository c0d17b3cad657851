-- An agent's credential with the scope `write` (4) could change rules, which now takes the scope `rules` (8).
UPDATE credentials SET scopes = (scopes | 8) WHERE agent IS NOT NULL AND (scopes & 4) <> 0;
