"""Check for settings that are meant only for trying mtaq out."""

from __future__ import annotations

from collections.abc import AsyncIterator

from mtaq.admin.diagnostics.finding import WARNING, Finding
from mtaq.config import Settings

#: The password in ``docker/secrets``.
PUBLISHED_PASSWORD = "only-for-trying-out"  # noqa: S105 - public, which is why it is reported


async def check_trial_settings(settings: Settings) -> AsyncIterator[Finding]:
    """Report trial mode or, outside it, a password that anyone can look up."""
    if (sink := settings.deliver.smtp_sink_address) is not None:
        yield Finding(
            WARNING,
            f"trial mode is on: all mail goes to the test server {sink}, and none to its recipients or a smarthost",
            "to deliver mail, unset smtp-sink-address; with Docker Compose, remove compose.trial.yml from COMPOSE_FILE",
        )
        return
    addresses = {"rabbitmq": ",".join(settings.queues.rabbitmq_address), "database": settings.database_address}
    for name, address in addresses.items():
        if f":{PUBLISHED_PASSWORD}@" in address:
            text = f"{name}-address still has the example password, which is public"
            yield Finding(WARNING, text, "change it as described in docs/guide/docker.md#changing-passwords")
