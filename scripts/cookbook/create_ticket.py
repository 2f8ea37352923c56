"""Turn each mail to support.example.com into one row of tickets.db, instead of delivering it."""

import sqlite3

from mtaq.client import Message

db = sqlite3.connect("tickets.db")
db.execute("CREATE TABLE IF NOT EXISTS tickets (id TEXT PRIMARY KEY, sender TEXT, subject TEXT, body TEXT)")


def handle(message: Message) -> None:
    if message.recipient.lower().endswith("@support.example.com"):
        ticket = (message.transaction_id, message.envelope, message.subject, message.reply_text)
        with db:
            db.execute("INSERT OR IGNORE INTO tickets VALUES (?, ?, ?, ?)", ticket)
        message.discard("Filed as a ticket")
