"""The implementation shared by the synchronous and asynchronous clients.

It runs on an asyncio loop in a background thread, except for steps, which run on the caller's thread.

``util/``                     the clock, the loop and its jobs, and support for forks and gevent
``transport/``                gRPC channels and streams, failover, deadlines, retries and multiplexing
``lease/``                    tokens, wait budgets, renewal and loss notification
``idempotency/``              result storage and replay, and background retries of Complete
``effects/``                  ``once``, ``fence``, ``call_once`` and ``run``, with database drivers and their guards
``runtime``                   the background thread, fork safety and cleanup at exit
``handles``, ``effect``       held claims and locks, and whether their failed work had an effect
``connection``, ``client``    per-process state and the entry points of both clients
``election``, ``group``       leader election, and locks on several resources
"""
