"""The order service of the conformance suite with Flask, served by gunicorn.

It uses the view decorator, or with `--wsgi`, the WSGI middleware.
"""

import sys
from typing import Any

from flask import Flask, Response, abort, g, redirect, request
from flask_cors import cross_origin

from claimlock.flask import current_claim, idempotent
from claimlock.wsgi import IdempotencyMiddleware, Rule
from orders import HOP_BY_HOP, ORIGINS, REDIRECTS, Orders, limited
from orders_server import serve_wsgi

WSGI = "--wsgi" in sys.argv
orders = Orders(sees_handler=not WSGI)
app = Flask(__name__)
# The WSGI middleware sees only the exceptions that the framework lets through.
app.config["PROPAGATE_EXCEPTIONS"] = WSGI


@app.before_request
def authenticate() -> None:
    if request.path == "/orders/private":
        g.user = request.headers.get("X-User") or abort(401)


@app.before_request
def redirects() -> Any:
    return redirect("/orders", REDIRECTS[request.path]) if request.path in REDIRECTS else None


@limited(lambda: request.headers.get("X-Limit"), lambda status: Response(status=status))
def order() -> Response:
    handle = current_claim()
    do = orders.work(request.headers, handle)
    made = orders.make(do, request.headers.get("X-User"), request.mimetype, request.get_data(), handle)
    response = Response(iter(made.pieces) if made.streamed else b"".join(made.pieces), made.status)
    del response.headers["Content-Type"]
    response.headers.extend([header for header in made.headers if header[0] not in HOP_BY_HOP])
    if "background" in do:
        response.call_on_close(orders.flag_later(do["background"]).start)
    return response


@app.get("/orders/<int:number>")
@idempotent(**orders.options())
def read(number: int) -> Response:
    body, reads = orders.read(number)
    return Response(body, content_type="application/json", headers={"X-Reads": reads})


@app.get("/runs")
def runs() -> dict[str, int]:
    return dict(orders.runs)


@app.get("/hooks")
def hooks() -> dict[str, int]:
    return orders.hook_counts()


@app.post("/gates/<name>")
def open_gate(name: str) -> tuple[str, int]:
    orders.gate(name).open()
    return "", 204


@app.get("/flags/<name>")
def flag(name: str) -> tuple[str, int]:
    return "", 200 if name in orders.flags else 404


@app.get("/live")
def live() -> tuple[str, int]:
    return "", 204


def add_protected(path: str, **options: Any) -> None:
    app.add_url_rule(path, path, idempotent(**orders.options() | options)(order), methods=["POST", "PATCH"])


add_protected("/orders/private", scope=lambda request: g.user)
add_protected("/orders/nested", on_lease_over="mark_uncertain")
app.add_url_rule("/orders/marked", "marked", idempotent(**orders.options())(order), methods=["PUT", "DELETE"])
app.add_url_rule("/orders/any", "any", order, methods=["PUT", "DELETE"])
app.post("/orders/cors", endpoint="cors")(cross_origin(ORIGINS)(idempotent(**orders.options())(order)))
rules = [Rule(path) for path in ("/orders/nested", "/orders/marked", "/orders/any", *REDIRECTS)]
variants = {f"/orders/{name}": options for name, options in orders.variants().items()}
for path, options in {"/orders": {}, "/orders/patch": {}, **variants}.items():
    if WSGI:
        app.add_url_rule(path, path, order, methods=["POST", "PATCH"])
        rules.append(Rule(path, **options))
    else:
        add_protected(path, **options)

if __name__ == "__main__":
    serve_wsgi(IdempotencyMiddleware(app, rules=[*rules, Rule("*", protect=False)], **orders.options()))
