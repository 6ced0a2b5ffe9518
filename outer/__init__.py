"""The outer optimizer: screens the learners' contributions, and merges them into new versions.

One round of one fragment passes through the layers. Each imports only those below it.

    service      passes the broker's notification of a contribution to the fragment's driver
    drivers      list and fetch the contributions, and do all other I/O (`drivers.fragment`)
    settings     limit the drivers' memory and concurrency, and set the thresholds of screening
    rounds       decides when the round closes, and writes its choices into a merge record (`rounds.state_machine`)
    merge        computes the version from that record: `merge.rules`, `merge.whitening`, then `merge.nesterov`
    screening    tells `rounds` which deltas to reject or clip
    weights      says how much each delta counts

The driver then commits the version with its record. `rounds` and `merge` do not import each other, so the record holds
every decision. From it, `replay` and a new outer recompute the version bit for bit.
"""
