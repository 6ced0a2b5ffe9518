"""Workers on SSH hosts, for `isles up --hosts`.

On the launcher, one `link` per host connects with `ssh`, lets `provision` copy files and install isles, and then
carries the broker's channels and the worker's `logs` through a `tunnel`. On the host, `bootstrap` does the set-up and
hands the connection to an `agent`, which runs the worker and outlives the connection.
"""
