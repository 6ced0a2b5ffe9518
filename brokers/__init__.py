"""The broker: routes messages, tracks membership and stores contributions and versions durably.

One contribution passes through the layers, from the socket to the disk. Each imports only those below it.

    service      reads a learner's OFFER from the socket, and opens a transaction of the index
    loop         decodes the message into an event
    routing      finds its session and handler (`routing.router`), and asks the layers below (`routing.upload`)
    auth         checks that the sender's key may use that session (`auth.access`)
    monitoring   raises an alert if this learner's contributions keep coming too late
    core         decides whether the contribution is new and recent enough (`core.ledger`)
    transfer     takes a small payload from the OFFER, or grants credit for CHUNKs, and orders each write
    store        writes the chunks in a thread pool (`store.io_pool`), and makes the blob durable (`store.blobs`)
    base         defines those events and instructions, the sessions and the limits

The durable blob comes back as another event, and `core.ledger` enters the contribution in the index. `routing` only
returns instructions, which `service` performs after the transaction has committed. So ACCEPTED, the hint that wakes the
outer, and NEW_VERSION (`routing.announce`) never announce anything that a crash could undo. Only the round's sync
request leaves before the payload is stored.

The other modules lie between `service` and `routing`. `settings`, `listen`, `health` and `allocator` set up the
process. `standby`, `lease_keeper` and `store_watch` decide which broker serves a shared store. `relay` is the broker of
a region, and has its own state machine in place of `routing`.
"""
