"""The relay: a regional broker that moves each payload to or from the home broker only once."""
