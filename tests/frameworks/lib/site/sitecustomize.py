"""The frameworks load millions of objects that stay, which the collector would visit again and again."""

import atexit
import gc

gc.set_threshold(100_000)
atexit.register(gc.freeze)
