-- An agent's credential with the scope `write` (4) keeps its right to change rules. See `Scopes::WRITE_COVERS_RULES` (16).
UPDATE credentials SET scopes = (scopes | 16) WHERE agent IS NOT NULL AND (scopes & 4) <> 0;
