"""The health assessment behind the dashboard, ``mtaq status``, ``mtaq doctor`` and the metrics.

``observation`` gathers the facts from the supervisors, the broker, the rule database, the message history and the
disks, and ``assessment`` turns them into problems. Neither keeps state or needs the console, so every process that
shares the relay's configuration and directories reaches the same result.
"""
