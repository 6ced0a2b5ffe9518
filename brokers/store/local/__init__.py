"""Local file system support: durable file operations, locking and file recycling."""
