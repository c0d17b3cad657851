"""Keeps the paths of the library's classes stable, whichever file defines them.

Step results, recorded exceptions, LangGraph's checkpoints and pickles all name a class by its `__module__`. Stored data
outlives the code that wrote it, so these paths must not change. A module needs `pin_class_paths` if an instance of one
of its dataclasses, named tuples or exceptions can reach a handler.
"""

import sys


def pin_class_paths(module_name: str, stored_name: str) -> None:
    """Makes `stored_name` the `__module__` of a module's classes, and makes the module importable by that name.

    Call it at the end of the module, and never change a `stored_name`.
    """
    module = sys.modules[module_name]
    sys.modules[stored_name] = module
    for value in vars(module).values():
        if isinstance(value, type) and value.__module__ == module_name:
            value.__module__ = stored_name
