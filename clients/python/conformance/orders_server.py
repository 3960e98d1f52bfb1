"""Serves an order service on loopback."""

import asyncio
import os
import socket
from concurrent import futures
from typing import Any

TIMED, TIMEOUT = "/orders/timed", 2


def timed_asgi(app: Any) -> Any:
    from starlette.responses import Response

    async def serve(scope: Any, receive: Any, send: Any) -> None:
        try:
            await asyncio.wait_for(app(scope, receive, send), TIMEOUT if scope.get("path") == TIMED else None)
        except TimeoutError:
            await Response(status_code=503)(scope, receive, send)

    return serve


def timed_wsgi(app: Any) -> Any:
    """WSGI frameworks have no timeout of their own, so this one runs the application on another thread."""
    from werkzeug import Response

    threads = futures.ThreadPoolExecutor(64)

    def serve(environ: Any, start_response: Any) -> Any:
        if environ["PATH_INFO"] != TIMED:
            return app(environ, start_response)
        try:
            response = threads.submit(Response.from_app, app, environ, buffered=True).result(TIMEOUT)
        except TimeoutError:
            response = Response(status=503)
        return response(environ, start_response)

    return serve


def serve_asgi(app: Any, *, has_lifespan: bool = False) -> None:
    import uvicorn

    listener = socket.create_server(("127.0.0.1", int(os.environ.get("PORT", "0"))), backlog=512)
    announce(listener.getsockname()[1])
    config = uvicorn.Config(
        timed_asgi(app), log_level="warning", access_log=False, lifespan="on" if has_lifespan else "off"
    )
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
            return timed_wsgi(app)

    Gunicorn().run()


def announce(port: int) -> None:
    print(f"listening on http://127.0.0.1:{port}", flush=True)
