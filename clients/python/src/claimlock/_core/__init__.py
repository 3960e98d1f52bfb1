"""The implementation shared by the synchronous and asynchronous clients.

The Rust client, in ``claimlock._native``, makes the calls and renews the leases on its own thread. The coroutines here
run on the caller's thread or loop, and await only its operations: see ``waiting``.

``client``, ``connection``    the entry points of both clients, and a client's state in one process
``handles``, ``held_lock``    held claims and locks
``election``, ``group``       leader election, and locks on several resources
``replies``, ``failure``      the Rust client's outcomes as Python values and exceptions
``runtime``, ``background``   a process's threads, forks, and cleanup at exit
``trace``, ``telemetry``      trace context, spans and log records
``effect``                    whether failed work had an effect
``effects/``                  ``once``, ``fence``, ``call_once`` and ``run``, with database drivers and their guards
``idempotency/``              result storage and replay
``lease/``                    the signal that a lease is lost, and cancelling a block
``util/``                     helpers that know nothing of the protocol
"""
