"""The broker's durable store: a metadata index and a folder of blobs."""
