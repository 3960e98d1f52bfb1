"""The order service of the conformance suite with FastAPI, served by uvicorn.

It uses the ASGI middleware, or with `--routes`, `idempotent_route` on every route.
"""

import sys
from typing import Any

from fastapi import APIRouter, Depends, FastAPI, HTTPException, Request
from fastapi.middleware.cors import CORSMiddleware
from fastapi.responses import JSONResponse, RedirectResponse, Response, StreamingResponse
from starlette.background import BackgroundTask

from claimlock.asgi import IdempotencyMiddleware, Rule
from claimlock.fastapi import idempotent, idempotent_route
from orders import ORIGINS, REDIRECTS, Made, Orders, limited
from orders_server import serve_asgi

orders = Orders()
app = FastAPI()
limit = limited(lambda request: request.headers.get("x-limit"), lambda status: Response(status_code=status))


@limit
async def order(request: Request) -> Response:
    handle = request.state.idempotency
    do = await orders.work_async(request.headers, handle)
    content_type = request.headers.get("content-type", "")
    made = orders.make(do, request.headers.get("x-user"), content_type, await request.body(), handle)
    return respond(made, BackgroundTask(later, do["background"]) if "background" in do else None)


def respond(made: Made, background: BackgroundTask | None) -> Response:
    response: Response
    if made.streamed:
        response = StreamingResponse(made.flushed(), made.status, background=background)
    else:
        response = Response(b"".join(made.pieces), made.status, background=background)
        if made.status == 204:
            del response.headers["content-length"]
    for name, value in made.headers:
        response.headers.append(name, value)
    return response


async def later(name: str) -> None:
    await orders.gate(name).wait_async()
    orders.flags.add(name)


@app.api_route("/orders/{number}", methods=["GET", "HEAD"])
async def read(number: int, request: Request) -> Response:
    body, reads = orders.read(number)
    content = b"" if request.method == "HEAD" else body
    return Response(
        content, media_type="application/json", headers={"X-Reads": reads, "Content-Length": str(len(body))}
    )


@app.get("/runs")
async def runs() -> JSONResponse:
    return JSONResponse(dict(orders.runs))


@app.get("/hooks")
async def hooks() -> JSONResponse:
    return JSONResponse(orders.hook_counts())


@app.post("/gates/{name}", status_code=204)
async def open_gate(name: str) -> None:
    orders.gate(name).open()


@app.get("/flags/{name}")
async def flag(name: str) -> Response:
    return Response(status_code=200 if name in orders.flags else 404)


@app.get("/live", status_code=204)
async def live() -> None:
    return None


async def authenticate(request: Request) -> str:
    if "x-user" not in request.headers:
        raise HTTPException(401)
    return request.headers["x-user"]


def add_protected(path: str, **options: Any) -> None:
    router = APIRouter(route_class=idempotent_route(**orders.options() | options))
    router.add_api_route(path, order, methods=["POST", "PATCH"])
    app.include_router(router)


def redirects(app: Any) -> Any:
    async def serve(scope: Any, receive: Any, send: Any) -> None:
        status = REDIRECTS.get(scope["path"])
        await (RedirectResponse("/orders", status) if status else app)(scope, receive, send)

    return serve


@idempotent()
@limit
async def marked(request: Request) -> Response:
    return await order(request)


route_class = idempotent_route(**orders.options()) if "--routes" in sys.argv else None
app.router.add_api_route("/orders/marked", marked, methods=["PUT", "DELETE"], route_class_override=route_class)
app.router.add_api_route("/orders/any", order, methods=["PUT", "DELETE"], route_class_override=route_class)
app.add_middleware(redirects)
add_protected("/orders/private", scope=Depends(authenticate))
add_protected("/orders/nested", on_lease_over="mark_uncertain")
rules = [Rule("/orders/nested")]
variants = {f"/orders/{name}": options for name, options in orders.variants().items()}
for path, options in {"/orders": {}, "/orders/patch": {}, "/orders/cors": {}, **variants}.items():
    if "--routes" in sys.argv:
        add_protected(path, **options)
    else:
        app.add_api_route(path, order, methods=["POST", "PATCH"])
        rules.append(Rule(path, **options))
rules += [Rule(path, protect=False) for path in (["*"] if "--routes" in sys.argv else ["/orders/private", "/gates/*"])]
app.add_middleware(IdempotencyMiddleware, rules=rules, **orders.options())
app.add_middleware(CORSMiddleware, allow_origins=ORIGINS)

if __name__ == "__main__":
    serve_asgi(app)
