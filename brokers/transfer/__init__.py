"""Chunked uploads and downloads, with flow control and quotas."""
