"""State that several hosts share through PostgreSQL, so that they behave as one relay."""
