"""The decisions of the outer: the state machines of a round and of recovery, and the rules that they apply."""
