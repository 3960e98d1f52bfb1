"""The implementation shared by the synchronous and asynchronous clients.

It runs on an asyncio loop in a background thread. Modules, lowest layer first:

``wire``, ``failure``         conversion of protobuf messages and gRPC statuses
``event_loop``                wake-ups from other threads, and pacing of new calls
``endpoints``, ``tls``        server addresses and certificates
``poller``                    reuse of grpc's polling thread
``channel``, ``stream``       gRPC channels and streams
``transport``                 channel selection and failover
``job``                       coroutines that run for other threads
``runtime``, ``forks``        the background thread, fork safety and cleanup at exit
``call``, ``pipeline``        deadlines, retries and multiplexing
``loss``, ``lease``           lease renewal and loss notification
``keep_alive``                the shared KeepAlive stream
``acquisition``               tokens and wait budgets
``step_log``                  unresolved steps, which prevent completion
``handles``                   held claims and locks
``completion_retry``          background retries of Complete
``coroutines``, ``pools``     a step's tasks and threads, and its wait for a database connection
``drivers``, ``database``     the application's database, and the guards of its transactions
``late_writes``               background retries of a call's result or withdrawal
``connection``, ``client``    per-process state and the entry points of both clients
``idempotency``               result storage and replay for ``idempotent``
``steps``, ``call_step``      ``once``, ``fence`` and ``call_once``, which run on the caller's thread
``run``, ``resumable``        the rules of a resumable function's run, and its statements
``cancel_on_loss``            task cancellation when a lock is lost
``election``, ``group``       leader election, and locks on several resources
"""
