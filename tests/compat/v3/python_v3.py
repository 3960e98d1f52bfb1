"""Uses what commit fe242b28 added to the Python client. It is never edited.

It must replay the redirect which that client stored with RECORD set.
"""

import asyncio
import io
import os
import threading

from claimlock import Claimlock, Leader, LockRequest
from claimlock.wsgi import IdempotencyMiddleware

client = Claimlock(tenant="stored-python", load_shedding=False)


def work(term, cancelled):
    return client.leader("scheduler") == next(client.observe("scheduler")) == Leader("a", term)


assert client.lead("scheduler", work, holder="a", lease=60, grace=1, on_error=print, stop=threading.Event())
with client.lock_all(["b", LockRequest("a")], wait=5, lease=60) as group:
    assert group.fencing_tokens["a"] == client.leader("a").fencing_token


async def main(client):
    assert await anext(client.observe("vacant")) is None
    assert (await client.lead("scheduler", lambda term: client.leader("scheduler"), holder="b")).holder == "b"
    async with client.lock_all(["a", "b"]) as group:
        assert group.fencing_tokens.keys() == {"a", "b"}


def route(environ, start_response):
    assert "RECORD" in os.environ, "the handler ran again"
    start_response("308 Moved" if environ["PATH_INFO"] == "/moved" else "201 Created", [("Location", "/orders")])
    return []


asyncio.run(main(client.as_async()))
app = IdempotencyMiddleware(route, client=client, scope=lambda request: "ann", on_lease_over="take_over")
statuses = []
for path in ["/moved", "/orders"]:
    request = {"REQUEST_METHOD": "POST", "PATH_INFO": path, "HTTP_IDEMPOTENCY_KEY": "k", "wsgi.input": io.BytesIO()}
    list(app(request, lambda status, *rest: statuses.append(status[:3])))
assert statuses == ["308", "201"], statuses
client.close()
