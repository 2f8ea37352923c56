"""Read the broker and message store addresses from the same environment variables as mtaq."""

from __future__ import annotations

import os
from pathlib import Path

from mtaq.config.errors import ConfigProblems
from mtaq.config.reader import PATH_VARIABLE, read_file
from mtaq.model.secret_file import decode_secret
from mtaq.storage.content.objects import MARKER_NAME

_BROKER_VARIABLE = "MTAQ_RABBITMQ_ADDRESS"
_STORAGE_VARIABLE = "MTAQ_STORAGE_ADDRESS"
_DEFAULT_ADDRESS = "amqp://guest:guest@localhost/"


def address_from_environment() -> str:
    """Return the broker address from ``MTAQ_RABBITMQ_ADDRESS`` or ``MTAQ_RABBITMQ_ADDRESS_FILE``.

    The default is RabbitMQ on localhost.

    Raises:
        OSError: The file cannot be read.
    """
    return _read_variable(_BROKER_VARIABLE) or _DEFAULT_ADDRESS


def storage_from_environment() -> str:
    """Return the address of the message store, or an empty string if there is none.

    It comes from ``MTAQ_STORAGE_ADDRESS`` or ``MTAQ_STORAGE_ADDRESS_FILE``, or else from ``storage-address`` in the
    configuration file that ``MTAQ_CONFIG`` names.

    Raises:
        OSError: The file that ``MTAQ_STORAGE_ADDRESS_FILE`` names cannot be read.
    """
    return _read_variable(_STORAGE_VARIABLE) or _read_config_key("storage-address")


def find_store_beside(queue_directory: Path) -> str:
    """Return the address of the store that ``mtaq init`` configures next to an embedded queue; empty if it has none."""
    directory = queue_directory.parent / "store"
    return str(directory) if os.path.exists(directory / MARKER_NAME) else ""


def _read_config_key(key: str) -> str:
    path = os.environ.get(PATH_VARIABLE)
    assignments = read_file(path, ConfigProblems()) if path else []  # the relay reports errors in its file
    return next((assignment.text for assignment in assignments if assignment.key == key), "")


def _read_variable(variable: str) -> str:
    file = os.environ.get(f"{variable}_FILE")
    return os.environ.get(variable) or (decode_secret(Path(file).read_bytes()) if file else "")
