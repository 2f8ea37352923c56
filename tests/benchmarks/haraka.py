"""Haraka with mtaq's guarantee: it replies 250 once a RabbitMQ quorum queue has confirmed the message.

The plugin is modelled on Haraka's ``queue/rabbitmq_amqplib``, which does not wait for the confirm.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from tests.benchmarks.external_intake import ExternalIntake
from tests.support.peers_haraka import CONNECTION, PROGRAM, can_run_haraka
from tests.support.rabbitmq import RabbitNode

__all__ = ["HarakaIntake", "can_run_haraka"]

_PLUGIN = """\
const amqp = require('amqplib/callback_api')
let onOpen
const ready = new Promise((resolve) => { onOpen = resolve })

exports.register = function () {
  amqp.connect(process.env.BROKER, (error, connection) => {
    if (error) throw error
    connection.createConfirmChannel((error, opened) => {
      if (error) throw error
      const queue = { durable: true, arguments: { 'x-queue-type': 'quorum' } }
      opened.assertQueue(process.env.QUEUE, queue, (error) => {
        if (error) throw error
        onOpen(opened)
      })
    })
  })
}

exports.hook_rcpt = (next) => next(OK)

exports.hook_queue = (next, connection) => {
  connection.transaction.message_stream.get_data(async (content) => {
    const channel = await ready
    channel.sendToQueue(process.env.QUEUE, content, { deliveryMode: 2 }, (error) => next(error ? DENYSOFT : OK))
  })
}
"""


class HarakaIntake(ExternalIntake):
    """One process per core, like mtaq. It logs to a file at the default level."""

    name = "haraka"

    def __init__(self, directory: Path, node: RabbitNode) -> None:
        super().__init__(directory, node)
        (self._directory / "config").mkdir(parents=True)
        (self._directory / "plugins").mkdir()
        for name, text in {
            "me": "haraka.test\n",
            "plugins": "rabbitmq\n",
            "smtp.ini": f"listen=127.0.0.1:{self.port}\nnodes=cpus\n",
            "connection.ini": CONNECTION,
        }.items():
            (self._directory / "config" / name).write_text(text)
        (self._directory / "plugins" / "rabbitmq.js").write_text(_PLUGIN)

    def start(self) -> None:
        """Start Haraka and wait until it listens."""
        node = shutil.which("node") or "node"
        self._run([node, str(PROGRAM), "-c", str(self._directory)], {"BROKER": self._node.address, "QUEUE": self.name})
