"""Keep the imports of earlier releases' examples working, because users run their own copies of those scripts."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

#: For each former module, the modules that now have the names that examples imported from it.
FORMER_MODULES = {
    "mtaq.mime": [],
    "mtaq.mime.describe": ["mtaq.protocols.mime.body"],
    "mtaq.mime.extract": ["mtaq.protocols.mime.extract"],
    "mtaq.mime.headers": ["mtaq.protocols.mime.headers"],
    "mtaq.mime.markup": ["mtaq.protocols.mime.markup"],
    "mtaq.model.table": ["mtaq.protocols.tables.reader", "mtaq.model.text_file"],
    "mtaq.smtp": [],
    "mtaq.smtp.grammar": ["mtaq.protocols.smtp.grammar"],
}


class FormerModuleFinder:
    """Creates a former module when a script imports it. Python asks this finder only after the others have failed."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        """Return a spec if *name* is a former module."""
        if name not in FORMER_MODULES:
            return None
        return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        """Have Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        """Copy the public names of the current modules."""
        for current in FORMER_MODULES[module.__name__]:
            vars(module).update({name: value for name, value in vars(import_module(current)).items() if name[0] != "_"})


sys.meta_path.append(FormerModuleFinder())
