"""Reads the step records of formats 0 and 1, so that the tasks that older releases parked can finish.

Each record has a format number, which `Records.format_of` returns:

    0   The builds of 0.1.0 up to cecfc3f. The first three saved a *checkpoint* instead of records.
    1   80a154e, the last build of 0.1.0, and 0.2.0.

A record keeps its number when it is written again, so a record of an old format may have today's content. A replay
finds a step by the hash of its arguments. It must therefore get exactly the values that the first run got.

The modules that are named after a framework may import that framework, so only its adapter imports them.
"""
