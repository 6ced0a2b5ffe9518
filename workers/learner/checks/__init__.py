"""Refuse a script whose training the run would lose or spoil. Start at `owner.py`."""
