"""Serves an order service on loopback."""

from __future__ import annotations

import asyncio
import os
import socket
from typing import Any


def serve_asgi(app: Any) -> None:
    import uvicorn

    listener = socket.create_server(("127.0.0.1", int(os.environ.get("PORT", "0"))), backlog=512)
    announce(listener.getsockname()[1])
    config = uvicorn.Config(app, log_level="warning", access_log=False, lifespan="off")
    asyncio.run(uvicorn.Server(config).serve(sockets=[listener]))


def serve_wsgi(app: Any) -> None:
    from gunicorn.app.base import BaseApplication

    class Gunicorn(BaseApplication):  # type: ignore[misc]
        def load_config(self) -> None:
            self.cfg.set("bind", f"127.0.0.1:{os.environ.get('PORT', '0')}")
            self.cfg.set("worker_class", "gthread")
            # One process, because the state is in memory.
            self.cfg.set("workers", 1)
            self.cfg.set("threads", 64)
            self.cfg.set("loglevel", "warning")
            self.cfg.set("when_ready", lambda server: announce(server.LISTENERS[0].sock.getsockname()[1]))

        def load(self) -> Any:
            return app

    Gunicorn().run()


def announce(port: int) -> None:
    print(f"listening on http://127.0.0.1:{port}", flush=True)
