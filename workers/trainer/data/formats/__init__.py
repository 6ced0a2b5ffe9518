"""Recognise the formats of data files, and read their records."""
