"""Read training data from buckets, the Hub, web servers and folders while training runs."""
