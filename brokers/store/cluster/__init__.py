"""PostgreSQL and S3 back ends. They need the `cluster` extra."""
