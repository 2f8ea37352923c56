"""Notice edits to a script and to the modules beside it, and import them again."""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import sys
from pathlib import Path
from types import ModuleType

from mtaq.client.script.loading import MODULE_NAME, Handler, load_handler

_POLL_INTERVAL_S = 0.25


class ScriptReloader:
    """Watches a script's files. It polls, which also works across Docker's mounts and if an editor replaces a file."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._directory = path.resolve().parent
        self._earlier_modules = set(sys.modules)
        self._imported_files: set[Path] = set()
        self._loaded_state: dict[Path, tuple[int, ...] | None] = {}
        sys.dont_write_bytecode = True  # a cached file counts as current after an edit within the same second

    def load(self) -> Handler:
        """Like ``load_handler``, but import the script's own modules again. After an error, the old ones stay."""
        self._loaded_state = self._read_state()
        old_modules = self._remove_own_modules()
        importlib.invalidate_caches()
        try:
            return load_handler(self._path)
        except BaseException:
            self._remove_own_modules()
            sys.modules.update(old_modules)
            raise

    async def wait_for_edit(self) -> None:
        """Wait until a file has changed since ``load``, and has then been left alone for a moment."""
        previous_state = self._loaded_state
        while True:
            await asyncio.sleep(_POLL_INTERVAL_S)
            state = await asyncio.to_thread(self._read_state)
            for path in self._imported_files - self._loaded_state.keys():  # imported since, which is not an edit
                self._loaded_state[path] = state[path]
            if state == previous_state != self._loaded_state:
                return
            previous_state = state

    def _read_state(self) -> dict[Path, tuple[int, ...] | None]:
        self._imported_files.update(Path(module.__file__ or "") for module in self._find_own_modules().values())
        # A module that fails to import is not in sys.modules, so its siblings are watched too.
        directories = {self._directory, *(path.parent for path in self._imported_files)}
        paths = {self._path, *self._imported_files, *(path for each in directories for path in each.glob("[!.]*.py"))}
        state: dict[Path, tuple[int, ...] | None] = dict.fromkeys(paths)
        for path in paths:
            with contextlib.suppress(OSError):
                status = path.stat()
                state[path] = status.st_ino, status.st_mtime_ns, status.st_ctime_ns, status.st_size
        return state

    def _find_own_modules(self) -> dict[str, ModuleType]:
        """Return the modules that were found through the script's directory, as opposed to installed in it."""
        modules = {}
        for name, module in sys.modules.copy().items():
            package = name.partition(".")[0]
            file = None if package in self._earlier_modules else getattr(module, "__dict__", {}).get("__file__")
            if isinstance(file, str) and file.startswith(
                (f"{self._directory / package}.", f"{self._directory / package}/")
            ):
                modules[name] = module
        return modules

    def _remove_own_modules(self) -> dict[str, ModuleType]:
        names = {*self._find_own_modules(), MODULE_NAME} & sys.modules.keys()
        return {name: sys.modules.pop(name) for name in names}
