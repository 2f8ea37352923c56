-- SQLite and PostgreSQL: the rule database's migration to format 3. A released migration must never change.

INSERT INTO mtaq_changes VALUES ('tls_levels', 0);
