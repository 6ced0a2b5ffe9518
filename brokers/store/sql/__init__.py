"""The index in SQL that both SQLite and PostgreSQL run."""
