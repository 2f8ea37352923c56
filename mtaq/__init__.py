"""An open-source mail relay that uses RabbitMQ for its queues."""

from mtaq import former_modules  # noqa: F401 - installs its import hook
