"""The SQLite index: schema, queries, transactions and the restore guard."""
