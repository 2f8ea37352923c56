"""Every file, table and queue that mtaq stores, with its format, size limit, need for a backup and personal data.

The code takes its file names and schemas from here, and ``scripts/dev/generate`` writes the backup guide's tables and
the storage reference from it. To store something new, add an entry; ``tests/integration/runtime/test_stored_state.py``
fails on anything that is unlisted. Temporary files, which are renamed or deleted at once, have no entry.
"""

from __future__ import annotations

from dataclasses import replace

from mtaq.storage.items import Location, SchemaFile, SqliteDatabase, StoredFile, StoredQueue, StoredTable

DATA, RUN = Location.DATA, Location.RUN

_FIXED, _ONE_ROW, _BY_TABLES = "Fixed size", "One row", "See its tables"
_UNTIL_REMOVED = "No limit: until you remove them or they expire; expired rows are deleted during a later change"
_UNTIL_CONSUMED = "No limit: until you consume or purge them"
_UNTIL_DELETED = "No limit: until you delete them"
_UNTIL_DELIVERED = "Until delivery, or expiry after `max-delivertime`"
_DIRECTORY, _LOCK, _MAPPED, _TEXT = "Directory", "Lock file", "Memory-mapped table", "Text"
_MESSAGES, _QUEUED_MAIL = "Complete messages", "Queued mail"
_LISTED = "Suppressed addresses, local addresses and blocked IPs"

# Formatting is off to keep each entry compact.
# fmt: off

# The rule database: `mtaq.db`, or PostgreSQL.

RULES_FORMAT = SchemaFile("rules_format.sql", StoredTable("mtaq_format", "The number of applied migrations", _ONE_ROW))
#: Migration *n* upgrades format *n* - 1 to *n*.
RULES_MIGRATIONS = (
    SchemaFile(
        "rules_1.sql",
        StoredTable("mtaq_changes", "Version counters", "One row per rule type"),
        StoredTable("mtaq_local_addresses", "Local addresses", _UNTIL_REMOVED,
                    loss="Local addresses", personal_data=_LISTED),
        StoredTable("mtaq_blocks", "Blocked networks", _UNTIL_REMOVED,
                    loss="Blocks", personal_data=_LISTED),
        StoredTable("mtaq_sources", "Source IPs", "No limit: until you remove them", loss="Source IPs")),
    SchemaFile(
        "rules_2.sql",
        StoredTable(
            "mtaq_control",
            "All other rules, DKIM keys, API tokens, OAuth2 refresh tokens, and each queue's `results-limit`",
            "Until you remove them or they expire, and at most 10,000 manual and 10,000 automatic rules of a type; "
            "refresh tokens for 400 days after their last use",
            loss="Rules, keys and tokens", personal_data="Addresses and usernames in rules"),
        StoredTable("mtaq_suppressions", "Suppressions; a removed one remains for at least a day", _UNTIL_REMOVED,
                    loss="Suppressions", personal_data=_LISTED)),
    SchemaFile("rules_3.sql"),
)
AUDIT_LOG = SchemaFile("audit_log.sql", StoredTable(
    "mtaq_change_log", "The audit log", "The latest 20,000 changes",
    loss="The audit log", personal_data="The audit log: who changed which rule, including its addresses"))
CANCELLATIONS = SchemaFile(
    "cancellations.sql",
    StoredTable("mtaq_cancel_requests", "Cancellations", "30 days, and then until the next cancellation",
                loss="Cancelled mail that is still queued is sent", personal_data="Addresses in cancellations"),
    StoredTable("mtaq_cancel_receipts", "The messages that each cancellation stopped",
                "1 day, and then until the next cancellation", personal_data="Addresses of cancelled mail"))
#: Read if it exists, but no longer created.
LEGACY_CANCELLATIONS = StoredTable(
    "mtaq_cancellations", "Cancellations by mtaq 0.2", "No longer grows; until you drop the table",
    personal_data="Recipients of mail that mtaq 0.2 cancelled")
FEEDBACK_SECRET = SchemaFile("feedback_secret.sql", StoredTable(
    "mtaq_feedback_secret", "The key for return paths, unsubscribe links and custom properties in the history",
    _ONE_ROW, loss="Return paths and unsubscribe links in sent mail stop working"))
_FEEDBACK_LOSS = "Late bounces and complaints are not verified: the sender is not told, and nothing is suppressed"
FEEDBACK = SchemaFile("feedback.sql", StoredTable(
    "mtaq_feedback", "Mail that was sent with a signed token, and which feedback has been published",
    "`feedback-age`; the marks for published feedback, which have no addresses, for 2 years",
    loss=_FEEDBACK_LOSS, personal_data="Senders, recipients, tags and unencrypted custom properties of sent mail"))

RULES_DB = SqliteDatabase(
    "mtaq.db", "The rule database, unless `database-address` names another", _BY_TABLES, parent=DATA,
    schema=RULES_FORMAT, additions=(*RULES_MIGRATIONS, AUDIT_LOG, CANCELLATIONS, FEEDBACK_SECRET),
    format_version=len(RULES_MIGRATIONS),
    loss="Rules, suppressions, DKIM keys, API and OAuth2 tokens, cancellations, the audit log, and the key for return "
         "paths and unsubscribe links")
#: Replaces the suffix of the rule database's file.
FEEDBACK_DB_SUFFIX = ".feedback.db"
FEEDBACK_DB = SqliteDatabase(
    f"mtaq{FEEDBACK_DB_SUFFIX}", "Records of sent mail; always next to a SQLite rule database, and named after it",
    _BY_TABLES, parent=DATA, schema=FEEDBACK, format_version=0, loss=_FEEDBACK_LOSS)

# State that is in SQLite on a single host, and in PostgreSQL in a cluster.

_PROBE = StoredTable("probe", "Rewritten to detect a full disk", _ONE_ROW)
_WRITE_LOCKS = StoredFile("locks", "Serializes the database's writers", "Empty", parent=DATA, format=_LOCK)

JOURNAL_DIRECTORY = StoredFile("journal", "The delivery journal", "See its files", parent=DATA, format=_DIRECTORY)
_JOURNAL = StoredTable(
    "entries", "The outcome of each attempt", "7 days, or 60 days if the result was never published",
    loss="Mail that was being delivered at backup time may be sent twice",
    personal_data="The result of each attempt, which may include addresses")
JOURNAL_DB = SqliteDatabase(
    "journal.db", "The delivery journal", _BY_TABLES, parent=JOURNAL_DIRECTORY,
    schema=SchemaFile("journal.sql", _JOURNAL, _PROBE), format_version=1, loss=_JOURNAL.loss)
CLUSTER_JOURNAL = SchemaFile(
    "cluster_journal.sql",
    replace(_JOURNAL, name="mtaq_journal"),
    StoredTable("mtaq_journal_copies", "Counts of identical messages without an ID", "7 days", loss=_JOURNAL.loss))
CLAIMS = StoredFile(
    "claims", "Which messages are being delivered, or may have duplicates", _FIXED, parent=JOURNAL_DIRECTORY,
    format="Lock file and memory-mapped tables", suffixes=(".sending", ".twins", ".equal", ".here"))
JOURNAL_ID = StoredFile("identity", "The journal's random ID", _FIXED, parent=JOURNAL_DIRECTORY, format=_TEXT)
OTHER_JOURNAL_SEEN = StoredFile(
    "neighbours", "When an instance with another journal was last seen", "Empty", parent=JOURNAL_DIRECTORY,
    format="Modification time")
JOURNAL_COPY_PROGRESS = StoredFile(
    "copied-until", "How much of the journal is in PostgreSQL", _FIXED, parent=JOURNAL_DIRECTORY, format=_TEXT)

IDEMPOTENCY_DIRECTORY = StoredFile("idempotency", "Idempotency keys", "See its files", parent=DATA, format=_DIRECTORY)
_KEYS = StoredTable(
    "claims", "Idempotency keys of messages", "`idempotency-ttl`",
    loss="A message that is submitted again is sent again", personal_data="Hashes of recipient and idempotency key")
IDEMPOTENCY_DB = SqliteDatabase(
    "claims.db", _KEYS.content, _BY_TABLES, parent=IDEMPOTENCY_DIRECTORY,
    schema=SchemaFile("idempotency.sql", _KEYS), format_version=1, loss=_KEYS.loss)
CLUSTER_IDEMPOTENCY = SchemaFile("cluster_idempotency.sql", replace(_KEYS, name="mtaq_idempotency_keys"))

_REQUESTS = StoredTable(
    "requests", "API requests with an `Idempotency-Key`", "`idempotency-ttl`, and in SQLite at most 100,000 requests",
    loss="A repeated API request runs again", personal_data="API responses, which may include addresses")
API_REQUESTS_DB = SqliteDatabase(
    "requests.db", _REQUESTS.content, _BY_TABLES, parent=DATA,
    schema=SchemaFile("api_requests.sql", _REQUESTS), format_version=1, loss=_REQUESTS.loss)
CLUSTER_API_REQUESTS = SchemaFile("cluster_api_requests.sql", replace(_REQUESTS, name="mtaq_api_requests"))

QUOTAS_DIRECTORY = StoredFile("quotas", "Sender quotas", "See its files", parent=DATA, format=_DIRECTORY)
_USAGE = StoredTable(
    "usage", "Recipients per account and minute", "24 hours",
    loss="Sender quotas start again from zero", personal_data="Usernames and their quota counts")
QUOTAS_IDENTITY = SchemaFile("quotas_identity.sql", StoredTable("identity", "This host's ID in a cluster", _ONE_ROW))
QUOTAS_DB = SqliteDatabase(
    "quotas.db", "Quota counts", _BY_TABLES, parent=QUOTAS_DIRECTORY,
    schema=SchemaFile("quotas.sql", _USAGE), additions=(QUOTAS_IDENTITY,), format_version=1, loss=_USAGE.loss)
QUOTA_READERS_LOCK = StoredFile(
    "readers.lock", "Numbers this host's processes in a cluster", "Empty", parent=QUOTAS_DIRECTORY, format=_LOCK)
CLUSTER_QUOTAS = SchemaFile(
    "cluster_quotas.sql",
    replace(_USAGE, name="mtaq_quota_usage"),
    StoredTable("mtaq_quota_hosts", "Hosts that charge quotas, for older releases", "One row per data directory"),
    StoredTable("mtaq_quota_readers", "Processes that charge quotas", "10 minutes after a process's last report"))

_HISTORY = StoredTable(
    "mtaq_history", "The message history of all hosts, in compressed batches",
    "`history-age`, or less if `history-size` is reached; transcripts of delivered mail for `history-dialogues`",
    loss="Message traces, searches and statistics",
    personal_data="Addresses, subjects, client IPs, usernames, SMTP transcripts and encrypted custom properties")
HISTORY = StoredFile("history", "The message history", "See its files", parent=DATA, format=_DIRECTORY)
HISTORY_FILE = StoredFile(
    "{share}.{time}.{process}.jsonl", "The message history; in a cluster, also that of the other hosts",
    _HISTORY.bound, parent=HISTORY, format="JSON lines", loss=_HISTORY.loss, personal_data=_HISTORY.personal_data)
HISTORY_SHARING = StoredFile(
    "sharing", "How much history has been exchanged with PostgreSQL", "One entry per history file", parent=HISTORY,
    format="JSON, lock file and modification time", suffixes=(".json", ".lock", ".synced"))
CLUSTER_HISTORY = SchemaFile(
    "cluster_history.sql", StoredTable("mtaq_history_head", "The latest batch's number and totals", _ONE_ROW), _HISTORY)

# How the hosts of a cluster coordinate.

CLUSTER_PROCESSES = SchemaFile("cluster_processes.sql", StoredTable(
    "mtaq_processes", "The lease of each process", "Until the process stops, or 7 days after it dies"))
CLUSTER_JOURNAL_GAPS = SchemaFile("cluster_journal_gaps.sql", StoredTable(
    "mtaq_journal_gaps", "When each process could not write the journal", "15 minutes after a process's last report"))
CLUSTER_LIMITS = SchemaFile(
    "cluster_limits.sql",
    StoredTable("mtaq_limit_shares", "Each host's share of the delivery limits, and daily warm-up counts",
                "One row per limit in use", loss="Today's warm-up counts"),
    StoredTable("mtaq_limit_usage", "Each host's use of its shares", "1 hour after a host's last report"))
CLUSTER_SOURCE_IPS = SchemaFile(
    "cluster_source_ips.sql",
    StoredTable("mtaq_ip_holders", "The source IPs and host queue of each delivery worker",
                "One row per worker; a dead worker's row remains until its queue is taken over"),
    StoredTable("mtaq_source_ips", "The owner of each source IP", "90 days after an IP's last use",
                loss="Mail for the IP of a host that is down does not wait for that host"))
CLUSTER_LOGINS = SchemaFile("cluster_logins.sql", StoredTable(
    "mtaq_login_failures", "Failed logins", "10 minutes",
    personal_data="Hashes of client IPs, and short hashes of usernames and passwords"))

#: What a PostgreSQL ``database-address`` holds.
POSTGRESQL = (
    RULES_DB.schema, *RULES_DB.additions, FEEDBACK, CLUSTER_JOURNAL, CLUSTER_IDEMPOTENCY, CLUSTER_API_REQUESTS,
    CLUSTER_QUOTAS, CLUSTER_HISTORY, CLUSTER_PROCESSES, CLUSTER_JOURNAL_GAPS, CLUSTER_LIMITS, CLUSTER_SOURCE_IPS,
    CLUSTER_LOGINS,
)

# The rest of the data directory.

WARM_UP_COUNTS = StoredFile(
    "warm-up-counts", "Messages per day for each warm-up limit", _FIXED, parent=DATA, format=_MAPPED,
    loss="Today's warm-up counts")
MTA_STS_CACHE = StoredFile("mta-sts", "Cached MTA-STS policies", "See its files", parent=DATA, format=_DIRECTORY)
MTA_STS_POLICY = StoredFile(
    "{hash}.json", "One domain's MTA-STS policy", "Until it expires, and at most 20,000 files", parent=MTA_STS_CACHE,
    format="JSON", loss="A domain's MTA-STS policy is not enforced until it can be fetched again")
TLS_REPORTS = StoredFile("tls-reports", "Data for TLS reports", "See its files", parent=DATA, format=_DIRECTORY)
_UNTIL_REPORTED = "Until the day's reports are published, for at most 3 days"
TLS_SESSION_COUNTS = StoredFile(
    "{day}.{process}.json", "One process's TLS sessions on one day", f"{_UNTIL_REPORTED}; 20,000 policies each",
    parent=TLS_REPORTS, format="JSON lines", loss="TLS reports that have not been sent yet")
TLS_REPORTS_SENT = StoredFile(
    "{day}.sent", "The domains whose report is published", _UNTIL_REPORTED, parent=TLS_REPORTS, format=_TEXT)
TLS_REPORTS_LOCK = StoredFile("lock", "Held while reports are published", "Empty", parent=TLS_REPORTS, format=_LOCK)
MESSAGE_STORE_RECORD = StoredFile(
    "message-store", "Which message store was initialized, to detect a missing mount", _FIXED, parent=DATA,
    format=_TEXT)
ALERTS = StoredFile(
    "alerts.json", "The problems that have been reported, and unsent alerts",
    "A day after a problem ends, and at most 100 notifications", parent=DATA, format="JSON",
    personal_data="Addresses in the server replies that alerts quote")
FIRST_START = StoredFile(
    "first-start", "The Unix time before which dead letters never bounce; locked while they are checked", _FIXED,
    parent=DATA, format=_TEXT, loss="The existing dead letters never bounce")
DATA_INSTANCE_ID = StoredFile("instance-id", "This directory's ID in a cluster", _FIXED, parent=DATA, format=_TEXT)

_NEVER_PRUNED = "No limit: one row per name, until the index is rebuilt"
CONSOLE_INDEX = SqliteDatabase(
    "console.db", "The console's index, which is rebuilt from the history", _BY_TABLES, parent=DATA, format_version=10,
    schema=SchemaFile(
        "console_index.sql",
        StoredTable("sites", "Site names", _NEVER_PRUNED),
        StoredTable("nodes", "Host names", _NEVER_PRUNED),
        StoredTable("files", "How much of each history file is indexed", "One row per history file"),
        StoredTable("messages", "The status of each message",
                    "`history-age`, or less if the index reaches half of `history-size` (at least 16 MB)",
                    personal_data="Addresses, subjects, client IPs, usernames and server replies"),
        StoredTable("site_hours", "Attempts per site and hour", "9 days, or `history-age` if that is less"),
        StoredTable("site_failures", "Failures per site, reply and hour", "9 days, or `history-age` if that is less"),
        StoredTable("report_counts", "Totals from DMARC and TLS reports", "8 days, and at most 200,000 rows")))
CONSOLE_CHARTS = StoredFile("console.rings", "Chart data", _FIXED, parent=DATA, format="JSON header and counters")
CONSOLE_KEY = StoredFile(
    "console.key", "The key for session cookies; without it, users log in again", _FIXED, parent=DATA, format="Binary")
CONSOLE_LOGOUTS = StoredFile("console.logouts", "Ended sessions", "See its files", parent=DATA, format=_DIRECTORY)
CONSOLE_LOGOUT = StoredFile(
    "{session}", "A session that was logged out", "12 hours, and then until the next logout", parent=CONSOLE_LOGOUTS,
    format="Empty")
CONSOLE_USERS = StoredFile(
    "console-users", "The console's users, with Docker Compose", "No limit: until you remove them", parent=DATA,
    format=_TEXT, loss="Console users, with Docker Compose", personal_data="Usernames and password hashes")
CONSOLE_PASSWORD = StoredFile(
    "console-password", "The first console password, with Docker Compose", _FIXED, parent=DATA, format=_TEXT)
VOLUME_IMPORTED = StoredFile(
    "receive-volume-imported", "The report of a merge of older Docker volumes", "Written once", parent=DATA,
    format=_TEXT)

# The run directory, which needs no backup.

PID_FILE = StoredFile("{supervisor}.pid", "A supervisor's process ID", "One per supervisor", parent=RUN, format=_TEXT)
CONTROL_SOCKET = StoredFile("{supervisor}.sock", "Commands", "One per supervisor", parent=RUN, format="Unix socket")
CONSOLE_SOCKET = StoredFile("console.sock", "Live statistics", "Empty", parent=RUN, format="Unix socket")
METRICS = StoredFile("metrics-{supervisor}", "Metrics", "Emptied at startup", parent=RUN, format=_DIRECTORY)
METRICS_FILE = StoredFile(
    "{type}_{pid}.db", "One process's metrics", "A few for each process since startup", parent=METRICS, format=_MAPPED)
WORKER_NUMBERS = StoredFile("workers-{role}", "The worker numbers in use", _FIXED, parent=RUN, format=_MAPPED)
INSTANCE_ID = replace(DATA_INSTANCE_ID, parent=RUN)
SLOTS = StoredFile("slots", "Open connections, by hashed client or site", _FIXED, parent=RUN, format=_MAPPED)
CLIENT_RATES = StoredFile("rates", "Rates by hashed client", _FIXED, parent=RUN, format=_MAPPED)
ABUSE_COUNTS = StoredFile("misdeeds", "Failed logins and abuse by hashed client", _FIXED, parent=RUN, format=_MAPPED)
DELIVERY_RATES = StoredFile("delivery-rates", "The state of delivery rate limits", _FIXED, parent=RUN, format=_MAPPED)
DELIVERY_RESERVATIONS = StoredFile(
    "delivery-lines", "Reservations of throttled mail", _FIXED, parent=RUN, format=_MAPPED)
DELIVERY_VOLUMES = StoredFile("delivery-volumes", "Messages and bytes per minute", _FIXED, parent=RUN, format=_MAPPED)
DELIVERY_SHARES = StoredFile(
    "delivery-shares", "This host's share of a cluster's delivery limits", _FIXED, parent=RUN, format=_MAPPED)
DELIVERY_SHARES_LOCK = StoredFile(
    "delivery-shares.lock", "Held by the process that negotiates the shares", "Empty", parent=RUN, format=_LOCK)
SWEEP_LOCK = StoredFile("sweep.lock", "Held while the delay queues are scanned", _FIXED, parent=RUN, format=_LOCK)
ALERTS_LOCK = StoredFile(
    "alerts.lock", "Held by the supervisor that runs the health assessment", "Empty", parent=RUN, format=_LOCK)
ALERTS_IN_RUN_DIRECTORY = replace(
    ALERTS, content="A copy of the reported problems, and the result of the latest health assessment", parent=RUN)
CONSOLE_CERTIFICATE = StoredFile(
    "console-certificate.json", "The expiry date of `www-certificate`", _FIXED, parent=RUN, format="JSON")
LEGACY_WARM_UP_COUNTS = StoredFile(
    "delivery-days", "Warm-up counts of older releases", _FIXED, parent=RUN, format=_MAPPED)

# Mail in files.

QUEUE_DB = SqliteDatabase(
    "queue.db", "All queues", "Free disk space: new mail is rejected before the disk is full",
    parent=Location.EMBEDDED_QUEUE, format_version=1, loss="Queued mail, results and dead letters",
    schema=SchemaFile(
        "queue.sql",
        StoredTable("queues", "Queue names", "No limit: one row per queue", loss="Queues that scripts declared"),
        StoredTable("messages", "The state of each message", "See the queues", loss=_QUEUED_MAIL),
        StoredTable("contents", "The properties and body of each message", "See the queues", loss=_QUEUED_MAIL),
        StoredTable("consumers", "Which process consumes which queue", "One row per process and queue"),
        _PROBE,
        StoredTable("clock", "The offset between the wall clock and the uptime", _ONE_ROW)))
QUEUE_LOCKS = replace(_WRITE_LOCKS, parent=Location.EMBEDDED_QUEUE)
#: Each SQLite database that uses ``mtaq.storage.sqlite.file`` has one in its directory.
WRITE_LOCKS, JOURNAL_LOCKS, IDEMPOTENCY_LOCKS, QUOTAS_LOCKS = (
    replace(_WRITE_LOCKS, parent=database.parent)
    for database in (API_REQUESTS_DB, JOURNAL_DB, IDEMPOTENCY_DB, QUOTAS_DB))
PEERS = StoredFile("peers", "Running instances", "See its files", parent=Location.EMBEDDED_QUEUE, format=_DIRECTORY)
PEER = StoredFile(
    "{id}", "The IDs of one process's database and store", "A minute after it stops", parent=PEERS, format=_TEXT)

STORE_MARKER = StoredFile(".mtaq-store", "The store's ID", _FIXED, parent=Location.MESSAGE_STORE, format=_TEXT)
STORE_USAGE = StoredFile(
    ".mtaq-store-usage", "The store's size, for `storage-max-size`", _FIXED, parent=Location.MESSAGE_STORE,
    format="JSON")
STORE_REJECTED = StoredFile(
    ".mtaq-store-rejected", "Asks for early deletion after content did not fit", "Empty",
    parent=Location.MESSAGE_STORE, format=_TEXT)
STORE_SWEEP_ERROR = StoredFile(
    ".mtaq-store-sweep-error", "Why the last sweep failed, if it did", _FIXED, parent=Location.MESSAGE_STORE,
    format=_TEXT)
STORED_CONTENT = StoredFile(
    "{path}", "Content of large messages, with empty delivery notes and markers for unused content",
    "`max-delivertime` plus `storage-ttl` even after delivery, or less near `storage-max-size`, and always while a "
    "queued message refers to it; objects that scripts name are never deleted",
    parent=Location.MESSAGE_STORE, format="MIME", loss="The content of large queued messages",
    personal_data="Content of large messages")

SPOOL_CLAIMED = StoredFile(".taken", "Claimed files", "See its files", parent=Location.SPOOL, format=_DIRECTORY)
SPOOL_LOCK = StoredFile(".lock", "Held by the spool's reader", "Empty", parent=SPOOL_CLAIMED, format=_LOCK)
SPOOL_CLAIMED_FILE = StoredFile(
    "{id}.{file}", "A message that is being queued", "Until the broker confirms", parent=SPOOL_CLAIMED, format="MIME",
    personal_data="Messages that are being queued")
SPOOL_DONE = StoredFile("done", "Accepted files", "See its files", parent=Location.SPOOL, format=_DIRECTORY)
SPOOL_DONE_FILE = StoredFile(
    "{file}", "An accepted message, if `spool-remove` is false", _UNTIL_DELETED, parent=SPOOL_DONE, format="MIME",
    personal_data="Rejected messages, and accepted ones if `spool-remove` is false")
SPOOL_FILE = replace(SPOOL_DONE_FILE, content="A new message, or a rejected one", parent=Location.SPOOL)
SPOOL_FAILED_FILE = replace(
    SPOOL_DONE_FILE, content="A rejected message and the reason", parent=Location.FAILED_SPOOL, suffixes=(".reason",))

TRIAL_MAIL = StoredFile(
    "{path}", "Mail that was delivered in trial mode", "The latest 1,000 messages", parent=Location.TRIAL,
    format="Maildir", personal_data=_MESSAGES)
LOG_FILE = StoredFile(
    "{file}", "The log", "No limit in mtaq; 14 days with the supplied logrotate configuration", parent=Location.LOG,
    format="Text or JSON lines", personal_data="Addresses, client IPs and usernames")

# Queues and exchanges.

_OUTBOX = StoredQueue(
    "{rabbitmq-outbox}", "Mail to deliver", _UNTIL_DELIVERED, format="Outbox JSON", is_embedded=True,
    loss=_QUEUED_MAIL, personal_data=_MESSAGES)
_INBOX = replace(_OUTBOX, name="{rabbitmq-inbox}", content="Received mail", bound=_UNTIL_CONSUMED, format="Inbox JSON")
_RESULTS = StoredQueue(
    "{rabbitmq-results}", "Final results", "`results-limit`, or until you consume or purge them",
    format="Result JSON", is_embedded=True,
    loss="Unread results", personal_data="Addresses, server replies and custom properties; may include the content")
_ROUTES_ONLY = "Stores nothing"

REGISTRY_QUEUE = StoredQueue(
    "mtaq.queues", "The names of the queues that scripts use", "100,000 registrations", format="JSON arrays")
REGISTRY_LOCK_QUEUE = StoredQueue(
    "mtaq.queues.lock", "Exists while a process reads the registry", _ROUTES_ONLY, format="Exclusive queue")
PROBE_QUEUE = StoredQueue("mtaq.trial", "Tests whether the broker accepts messages", _ROUTES_ONLY, format="JSON")

QUEUES = (
    _OUTBOX,
    replace(_OUTBOX, name="{rabbitmq-outbox}.urgent", content="Urgent mail to deliver", is_embedded=False),
    replace(_OUTBOX, name="{rabbitmq-outbox}.delay.{n}", is_embedded=False,
            content="Scheduled and deferred mail, in 23 queues that each delay by 2^n seconds"),
    replace(_OUTBOX, name="{rabbitmq-outbox}.host.{n}", is_embedded=False,
            content="Mail for one host's source IPs; it returns to the outbox after 15 minutes"),
    replace(_OUTBOX, name="{rabbitmq-outbox}.host.{n}.urgent", is_embedded=False,
            content="Urgent mail for one host's source IPs"),
    _INBOX,
    replace(_INBOX, name="{rabbitmq-inbox}.retry",
            content="Mail that a `handle` function has failed on; every queue that one reads has its own"),
    replace(_INBOX, name="{rabbitmq-inbox}.retry.{n}s", is_embedded=False,
            content="The same, while it waits for 5, 30 or 300 seconds"),
    replace(_INBOX, name="{rabbitmq-local}", content="Mail to local addresses"),
    replace(_INBOX, name="{rabbitmq-reports}", content="Bounces, complaints and other reports"),
    replace(_INBOX, name="{rabbitmq-refused}", content="Rejected mail"),
    replace(_INBOX, name="{smtp-archive}", content="A copy of all accepted mail"),
    replace(_INBOX, name="{rabbitmq-dsn}", content="Generated bounces", format="Outbox JSON"),
    replace(_INBOX, name="{rabbitmq-tls-reports}", content="Generated TLS reports", format="Outbox JSON"),
    replace(_INBOX, name="{rabbitmq-dead}", content="Dead letters", format="The original body"),
    replace(_INBOX, name="{storage-queues}", format="Any JSON",
            content="Queues of your own, including those that scripts and messages name"),
    _RESULTS,
    replace(_RESULTS, name="{rabbitmq-success}", content="Results of delivered mail"),
    replace(_RESULTS, name="{rabbitmq-failure}", content="Results of failed mail"),
    replace(_RESULTS, name="{rabbitmq-retry}", content="Results of deferred attempts"),
    replace(_RESULTS, name="{rabbitmq-feedback}", content="Late bounces, complaints and unsubscribes"),
    REGISTRY_QUEUE,
    REGISTRY_LOCK_QUEUE,
    PROBE_QUEUE,
    StoredQueue("{cluster-exchange}.{id}", "One process's broadcasts", "100 broadcasts", format="Exclusive queue"),
    StoredQueue("{cluster-exchange}.console.{id}", "One console's live statistics", "100 broadcasts",
                format="Exclusive queue"),
    StoredQueue("amq.gen-{id}", "Either of those, if only generated names are allowed", "100 broadcasts",
                format="Exclusive queue"),
    StoredQueue("{queue}.status.{id}", "Requests to a queue's scripts, and their replies", "100 broadcasts",
                format="Exclusive queue"),
    StoredQueue("{rabbitmq-exchange}", "Routes to all queues", _ROUTES_ONLY, format="Direct", is_exchange=True),
    StoredQueue("{rabbitmq-outbox}.delay.{n}", "The delay ladder", _ROUTES_ONLY, format="Topic", is_exchange=True),
    StoredQueue("{cluster-exchange}", "Rule changes and heartbeats", _ROUTES_ONLY, format="Fanout", is_exchange=True),
    StoredQueue("{cluster-exchange}.console", "Live statistics", _ROUTES_ONLY, format="Fanout", is_exchange=True),
    StoredQueue("{queue}.status", "Asks a queue's scripts what they have not acknowledged", _ROUTES_ONLY,
                format="Fanout", is_exchange=True),
)

# fmt: on

#: All of the files above, in order.
FILES = tuple(value for name, value in list(globals().items()) if isinstance(value, StoredFile) and name[0] != "_")
