"""Option definitions, which drive parsing, the reference, the example file and ``mtaq config``."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field, fields, replace
from typing import Any, TypeVar

T = TypeVar("T")


@dataclass(frozen=True, kw_only=True)
class Option:
    """The definition of one configuration key.

    Attributes:
        parser: Converts text to the value; raises ``ValueError`` describing the expected format.
        default: The default as text, or a function if it depends on the machine.
        default_doc: Describes a default that has no literal form, such as "number of CPUs".
        unit: The unit or list format, for the documentation.
        rfc: The relevant RFC section.
        doc: The description for the reference and the example file.
        example: A value to show in the example file instead of the default.
        per_port: Whether ``key@port`` overrides are allowed.
        secret: Masks the secrets in a value; ``None`` if it has none.
        reload: Whether a change takes effect without a restart.
        aliases: Deprecated spellings.
        obsolete: The reason the key is ignored; empty otherwise.
        key: The configuration key, derived from the field name.
        attribute: The field name.
    """

    parser: Callable[[str], Any]
    default: str | Callable[[], str]
    default_doc: str = ""
    unit: str = ""
    rfc: str = ""
    doc: str = ""
    example: str = ""
    per_port: bool = False
    secret: Callable[[str], str] | None = None
    reload: bool = False
    aliases: tuple[str, ...] = ()
    obsolete: str = ""
    key: str = ""
    attribute: str = ""

    @property
    def default_text(self) -> str:
        """The default value on this machine, as text."""
        return self.default if isinstance(self.default, str) else self.default()

    def mask(self, text: str) -> str:
        """Return a raw value of this option with its secrets masked."""
        return self.secret(text) if self.secret else text


def option(
    parser: Callable[[str], T],
    default: str | Callable[[], str],
    *,
    doc: str,
    default_doc: str = "",
    unit: str = "",
    rfc: str = "",
    example: str = "",
    per_port: bool = False,
    secret: Callable[[str], str] | None = None,
    reload: bool = False,
    aliases: tuple[str, ...] = (),
    obsolete: str = "",
) -> T:
    """Declare an option as a field of a section; see ``Option`` for the arguments."""
    definition = Option(
        parser=parser,
        default=default,
        doc=doc,
        default_doc=default_doc,
        unit=unit,
        rfc=rfc,
        example=example,
        per_port=per_port,
        secret=secret,
        reload=reload,
        aliases=aliases,
        obsolete=obsolete,
    )
    return field(default_factory=lambda: parser(definition.default_text), metadata={"option": definition})


def list_section_options(section: type[Any]) -> tuple[Option, ...]:
    """Return a section's options in declaration order."""
    return tuple(
        replace(item.metadata["option"], key=item.name.replace("_", "-"), attribute=item.name)
        for item in fields(section)
    )
