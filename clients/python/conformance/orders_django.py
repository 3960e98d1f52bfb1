"""The conformance suite's order service on Django, served by gunicorn, or by uvicorn with `--asgi`."""

import sys
from types import SimpleNamespace
from typing import Any

import django
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.wsgi import get_wsgi_application
from django.http import HttpRequest, HttpResponse, JsonResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.urls import path
from django.utils.deprecation import MiddlewareMixin

from claimlock.django import idempotent, not_idempotent
from claimlock.http.django_response import on_close
from orders import HOP_BY_HOP, ORIGINS, REDIRECTS, Do, Made, Orders, limited
from orders_server import serve_asgi, serve_wsgi

ASGI = "--asgi" in sys.argv
orders = Orders()
limit = limited(lambda request: request.headers.get("X-Limit"), lambda status: HttpResponse(status=status))

settings.configure(
    ALLOWED_HOSTS=["*"],
    CORS_ALLOWED_ORIGINS=ORIGINS,
    CORS_URLS_REGEX="/orders/cors",
    DATA_UPLOAD_MAX_MEMORY_SIZE=8 * 1024 * 1024,
    LOGGING_CONFIG=None,
    MIDDLEWARE=[
        "corsheaders.middleware.CorsMiddleware",
        "claimlock.django.IdempotencyMiddleware",
        f"{__name__}.Redirects",
    ],
    ROOT_URLCONF=__name__,
    SECRET_KEY="of no use here",
    CLAIMLOCK=orders.options(),
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
)
django.setup()


class Redirects(MiddlewareMixin):
    def process_request(self, request: HttpRequest) -> HttpResponse | None:
        status = REDIRECTS.get(request.path)
        return HttpResponse(status=status, headers={"Location": "/orders"}) if status else None


@limit
def order(request: Any) -> HttpResponseBase:
    return finished(request, orders.work(request.headers, request.idempotency))


@limit
async def order_async(request: Any) -> HttpResponseBase:
    handle = request.idempotency and request.idempotency.as_async()
    return finished(request, await orders.work_async(request.headers, handle))


def finished(request: Any, do: Do) -> HttpResponseBase:
    handle = request.idempotency
    made = orders.make(do, request.headers.get("X-User"), request.content_type or "", request.body, handle)
    response = respond(made)
    if "background" in do:
        on_close(response, orders.flag_later(do["background"]).start)
    return response


def respond(made: Made) -> HttpResponseBase:
    response: HttpResponseBase
    if not made.streamed:
        response = HttpResponse(b"".join(made.pieces), status=made.status)
    elif ASGI:
        response = StreamingHttpResponse(made.flushed(), status=made.status)
    else:
        response = StreamingHttpResponse(made.pieces, status=made.status)
    del response["Content-Type"]
    for name, value in made.headers:
        if name == "Set-Cookie":
            response.cookies.load(value)
        elif name == "Link" and name in response:
            response[name] += f", {value}"
        elif ASGI or name not in HOP_BY_HOP:
            # WSGI leaves hop-by-hop headers to the server.
            response[name] = value
    return response


def read(request: HttpRequest, number: int) -> HttpResponse:
    body, reads = orders.read(number)
    return HttpResponse(body, content_type="application/json", headers={"X-Reads": reads, "Content-Length": len(body)})


def runs(request: HttpRequest) -> HttpResponse:
    return JsonResponse(dict(orders.runs))


def hooks(request: HttpRequest) -> HttpResponse:
    return JsonResponse(orders.hook_counts())


@not_idempotent
def open_gate(request: HttpRequest, name: str) -> HttpResponse:
    orders.gate(name).open()
    return HttpResponse(status=204)


def flag(request: HttpRequest, name: str) -> HttpResponse:
    return HttpResponse(status=200 if name in orders.flags else 404)


def live(request: HttpRequest) -> HttpResponse:
    return HttpResponse(status=204)


def variant(name: str, **options: Any) -> Any:
    """Routes the order view with different options."""
    return path(f"orders/{name}", idempotent(**options)(order_async if ASGI else order))


def private() -> Any:
    """The view behind REST framework's authentication, which cannot be imported before Django is set up."""
    from rest_framework.authentication import BasicAuthentication
    from rest_framework.permissions import IsAuthenticated
    from rest_framework.views import APIView

    class HeaderAuthentication(BasicAuthentication):
        def authenticate(self, request: Any) -> Any:
            user = request.headers.get("X-User")
            return (SimpleNamespace(pk=user, is_authenticated=True), None) if user else None

    @idempotent(scope=lambda request: request.user.pk)
    class Private(APIView):
        authentication_classes = (HeaderAuthentication,)
        permission_classes = (IsAuthenticated,)

        def post(self, request: Any) -> HttpResponseBase:
            return order(request)

    return Private.as_view()


urlpatterns = [
    path("orders", order_async if ASGI else order),
    *(variant(name, **options) for name, options in orders.variants().items()),
    path("orders/private", private()),
    path("orders/nested", idempotent()(idempotent(on_lease_over="mark_uncertain")(order_async if ASGI else order))),
    variant("patch"),
    variant("cors"),
    variant("marked"),
    path("orders/any", order_async if ASGI else order),
    path("orders/<int:number>", read),
    path("runs", runs),
    path("hooks", hooks),
    path("gates/<name>", open_gate),
    path("flags/<name>", flag),
    path("live", live),
]


if __name__ == "__main__":
    # The views are found by this module's name.
    sys.modules["orders_django"] = sys.modules["__main__"]
    serve_asgi(get_asgi_application()) if ASGI else serve_wsgi(get_wsgi_application())
