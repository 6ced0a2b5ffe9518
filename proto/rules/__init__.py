"""The rules of automatic synchronisation that brokers, outers and learners must agree on."""
