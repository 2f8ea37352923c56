"""Render the example file, the reference page and the effective configuration.

The example and reference depend only on the option table, so they are identical on every machine. Secrets are masked.
"""

from __future__ import annotations

import textwrap
from collections.abc import Collection, Iterator

from mtaq.config.loading import DEFAULT_PATH
from mtaq.config.option import Option
from mtaq.config.settings import Settings
from mtaq.config.table import IGNORED_KEYS, OPTIONS, REJECTED_KEYS, SECTION_OPTIONS, SECTIONS

_EXAMPLE_HEAD = f"""\
# mtaq configuration. The default location is {DEFAULT_PATH}.
#
# Each line is `key: value`. A `#` at the start of a line or after whitespace starts a comment.
# Every key is listed once, with its default or an example value. The ones that most relays need come first.
# Run `mtaq config check` to validate this file. See docs/reference/configuration.md for details.
# Keys marked @ can be overridden per port: `smtp-range@587: 10.0.0.0/8`.
"""

_REFERENCE_HEAD = f"""\
# Configuration

mtaq reads one file of `key: value` lines: `{DEFAULT_PATH}`, or the path in `--config PATH` or `MTAQ_CONFIG`.
A `#` at the start of a line or after whitespace starts a comment.
To include a `#` in a value, wrap the value in single or double quotes: `smarthost-password: "my #1"`.

- `mtaq config check` validates the configuration.
- `mtaq config show` prints the effective values and their sources.
- `mtaq config example` prints an example file with all keys.
- `mtaq config docs` prints this page.

## Precedence

From lowest to highest:

1. The built-in default.
2. The configuration file, which is optional unless you specify its path.
3. Environment variables: `MTAQ_` plus the key in upper case with underscores, such as `MTAQ_SMTP_PORT`.
4. Command-line options, such as `--smtp-port=2525`; a bare `--key` sets a boolean to true.

`MTAQ_<KEY>_FILE` reads the value from a file, such as a container secret.
An empty value overrides the default: `rabbitmq-inbox:` is not the same as omitting the line.
Unknown variables that start with `MTAQ_` are errors, except those that Kubernetes sets for services.
An empty environment variable is ignored, unless its key accepts an empty value.

## Per-port overrides

Keys marked @ can be overridden for one listening port: `smtp-range@587: 10.0.0.0/8`.
In environment variables, write `@587` as `__587`: `MTAQ_SMTP_RANGE__587`.
An override always takes precedence over the plain key, regardless of where each is set.

## Values

- Sizes are in bytes, or have the suffix `KB`, `MB` or `GB` (powers of 1024).
- Durations are in seconds, or have the suffix `m`, `h` or `d`.
- Booleans are `true` or `false`, `yes` or `no`, `1` or `0`.
- Lists are separated by commas or semicolons, as stated for each key.
- Networks use CIDR notation; an IPv4-mapped IPv6 address is treated as IPv4.
- Paths must be absolute, except that certificates and keys may be relative to the configuration file's directory.

## Errors

Up to 20 errors are reported at once, as `file:line: key: problem`, with exit status 78 (`EX_CONFIG`).
Errors include unknown keys, conflicting options, unreadable files and open relays.
A configuration counts as an open relay if the inbox and outbox are the same queue
and `smtp-range` covers at least half of the IPv4 or IPv6 address space.
Deprecated spellings, ignored MailerQ keys, and values that other settings reduce or override cause a warning.
MailerQ keys that are unsafe to ignore cause an error that names the replacement.
Passwords are never printed.

## Reload

`mtaq reload` or SIGHUP reloads the configuration.
Keys marked *live* take effect without interrupting sessions; changes to other keys are logged as requiring a restart.
If the new configuration is invalid, the old one stays in effect.
"""

#: The example file opens with these. They are left out of their own sections, because a key may be set only once.
COMMON_KEYS = (
    "smtp-port",
    "smtp-range",
    "smtp-hostname",
    "smtp-certificate",
    "smtp-key",
    "rabbitmq-address",
    "rabbitmq-inbox",
    "smarthost",
    "smarthost-username",
    "smarthost-password",
    "smarthost-security",
    "www-port",
    "alert-url",
)

_TITLES = {
    "listen": "Listeners",
    "reception": "Inbound SMTP",
    "spool": "Spool directory",
    "queues": "Queues",
    "storage": "Message store",
    "deliver": "Delivery",
    "feedback": "Feedback after delivery",
    "dns": "DNS",
    "state": "Rule database",
    "process": "Processes",
    "log": "Logs",
    "alerts": "Alerts",
    "console": "Web console",
}


def render_example() -> str:
    """Return the example file: every key that has an effect, commented out."""
    common = "".join(_render_example_option(OPTIONS[key]) for key in COMMON_KEYS)
    sections = "".join(_render_example_section(name) for name in SECTIONS)
    return f"{_EXAMPLE_HEAD}\n\n# ---- Common settings ----\n{common}{sections}"


def _render_example_section(name: str) -> str:
    options = [option for option in SECTION_OPTIONS[name] if not option.obsolete]
    text = f"\n\n# ---- {_TITLES[name]} ----\n"
    if common_keys := ", ".join(option.key for option in options if option.key in COMMON_KEYS):
        text += _wrap_comment(f"See the common settings above for {common_keys}.") + "\n"
    return text + "".join(_render_example_option(option) for option in options if option.key not in COMMON_KEYS)


def _wrap_comment(text: str) -> str:
    return textwrap.fill(text, 100, initial_indent="# ", subsequent_indent="# ", break_on_hyphens=False)


def _render_example_option(option: Option) -> str:
    per_port_marker = "@ " if option.per_port else ""
    comment = _wrap_comment(per_port_marker + option.doc.replace("`", ""))
    documented_default = (option.default_doc or option.default_text or "none").replace("`", "")
    default = f"# Default: {documented_default}.\n" if option.example or option.default_doc else ""
    value = option.example or (option.default if isinstance(option.default, str) else "")
    return f"\n{comment}\n{default}#{option.key}: {value}".rstrip() + "\n"


def render_reference() -> str:
    """Return docs/reference/configuration.md."""
    sections = "".join(_render_reference_section(name) for name in SECTIONS)
    return _REFERENCE_HEAD + sections + _render_unsupported_keys()


def _render_reference_section(name: str) -> str:
    summary = (SECTIONS[name].__doc__ or "").strip().splitlines()[0]
    table_header = "| Key | Default | Reload | Description |\n|---|---|---|---|\n"
    return f"\n## {_TITLES[name]}\n\n{summary}\n\n{table_header}" + "".join(
        map(_render_reference_row, SECTION_OPTIONS[name])
    )


def _render_reference_row(option: Option) -> str:
    per_port_marker = "@ " if option.per_port else ""
    default = option.default_doc or (f"`{option.default}`" if option.default else "none")
    cells = (
        f"{per_port_marker}`{option.key}`",
        default,
        "live" if option.reload else "restart",
        " ".join(_iter_description_parts(option)),
    )
    if option.obsolete:
        cells = (cells[0], "", "", cells[3])
    return "| " + " | ".join(cell.replace("|", "\\|") for cell in cells) + " |\n"


def _describe_format(unit: str) -> str:
    """Turn an option's ``unit`` into a readable description, such as "comma-separated list of tags"."""
    for suffix, separator_name in (("`,`", "comma"), ("`;`", "semicolon")):
        if unit.endswith(suffix):
            item_format = unit.removesuffix(suffix).removesuffix(", ")
            return f"{separator_name}-separated list" + (f" of {item_format}" if item_format else "")
    return unit


def _iter_description_parts(option: Option) -> Iterator[str]:
    yield option.doc
    if option.obsolete:
        yield f"It has no effect. {option.obsolete}"
    if option.unit:
        label = "Unit" if option.unit in ("seconds", "bytes", "percent") else "Format"
        yield f"{label}: {_describe_format(option.unit)}."
    if option.example:
        yield f"Example: `{option.mask(option.example)}`."
    if option.aliases:
        yield "Deprecated spelling: " + ", ".join(f"`{alias}`" for alias in option.aliases) + "."
    if option.rfc:
        yield f"({option.rfc})"


def _render_unsupported_keys() -> str:
    ignored_keys_header = (
        "\n## Unsupported MailerQ keys\n\nThese keys are ignored with a warning:\n\n| Key | Replacement |\n|---|---|\n"
    )
    rejected_keys_header = (
        "\nThese keys are rejected, because ignoring them could misroute mail:\n\n| Key | Expected |\n|---|---|\n"
    )
    return "".join(
        [
            ignored_keys_header,
            *(f"| `{key}` | {advice} |\n" for key, advice in IGNORED_KEYS.items()),
            rejected_keys_header,
            *(f"| `{key}` | {advice} |\n" for key, advice in REJECTED_KEYS.items()),
        ]
    )


def render_effective(settings: Settings, keys: Collection[str] = ()) -> str:
    """Return the effective values of *keys*, or of all, with their origins, as a configuration file without secrets."""
    origins = settings.origins
    names = [name for name, option in OPTIONS.items() if not option.obsolete]
    names += sorted(name for name in settings.raw_values if name not in names)
    names = [name for name in names if not keys or name.partition("@")[0] in keys]
    lines = [(f"{name}: {_format_masked_value(settings, name)}", origins[name]) for name in names]
    width = min(44, max((len(text) for text, _ in lines), default=0))
    return "".join(f"{text:<{width}}  # {origin}\n" for text, origin in lines)


def _format_masked_value(settings: Settings, name: str) -> str:
    option = OPTIONS[name.partition("@")[0]]
    return option.mask(settings.raw_values[name].text if name in settings.raw_values else option.default_text)
