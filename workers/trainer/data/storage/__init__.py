"""Write prepared examples to the cache, and map them into memory."""
