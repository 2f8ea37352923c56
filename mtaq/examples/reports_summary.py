"""Count bounces and DMARC reports by domain in SQLite, and chart the domains with the most failures as SVG.

Each report counts once, even if it is redelivered. Reports can be forged, so treat the counts with caution.
"""

import argparse
import sqlite3
import sys
from pathlib import Path

from mtaq.client.sync import address_from_environment, connect
from mtaq.examples.bars import draw, replace
from mtaq.examples.report_counts import CHARTS, rows

TABLE = "CREATE TABLE IF NOT EXISTS counts (id, place, chart, domain, passed, failed, late, PRIMARY KEY (id, place))"
ADD = "INSERT OR IGNORE INTO counts VALUES (?, ?, ?, ?, ?, ?, ?)"
WORST = """SELECT domain, sum(passed), sum(failed), sum(late) FROM counts WHERE chart = ? GROUP BY domain
    ORDER BY sum(failed + late) DESC, sum(passed) DESC LIMIT 20"""


def main() -> None:
    """Count messages until stopped."""
    parser = argparse.ArgumentParser(description="Chart bounces and DMARC reports by domain.")
    parser.add_argument("picture", type=Path, help="SVG file; the numbers are in the SQLite database PICTURE.db")
    parser.add_argument("--address", help="amqp://… or embedded:///…; default: MTAQ_RABBITMQ_ADDRESS (or …_FILE)")
    parser.add_argument("--queue", default="reports", help="the rabbitmq-reports queue (default: %(default)s)")
    args = parser.parse_args()
    database = sqlite3.connect(f"{args.picture}.db", timeout=60)
    database.execute(TABLE)
    with connect(args.address or address_from_environment()) as queues:
        queues.stop_on_signals()
        for batch in queues.consume(args.queue, batch=100):
            with batch:
                try:
                    with database:
                        for message in batch:
                            database.executemany(ADD, rows(message))
                    charts = {name: database.execute(WORST, (name,)).fetchall() for name in CHARTS}
                    replace(args.picture, draw(charts, ("passed", "failed", "late")))
                except (sqlite3.OperationalError, OSError) as error:  # locked, full
                    sys.exit(f"{error}; the reports stay queued")


if __name__ == "__main__":
    main()
