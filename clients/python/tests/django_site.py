"""The URLs and views of test_django.py."""

import tempfile
from collections.abc import AsyncIterator, Iterator
from typing import Any

from django.core.exceptions import PermissionDenied
from django.http import FileResponse, Http404, HttpRequest, HttpResponse, StreamingHttpResponse
from django.http.response import HttpResponseBase
from django.urls import path
from django.utils.decorators import method_decorator
from django.views import View
from django.views.decorators.csrf import csrf_exempt

from claimlock import NoEffect
from claimlock.django import idempotent, not_idempotent

runs: list[str] = []
drained: list[str] = []


def run(what: str = "") -> str:
    runs.append(what)
    return f"run {len(runs)}"


def work(request: HttpRequest) -> HttpResponse:
    handle = request.idempotency  # type: ignore[attr-defined]
    response = HttpResponse(f"{run()} attempt {handle.attempt if handle else None}")
    response.set_cookie("seen", "1")
    return response


async def work_async(request: HttpRequest) -> HttpResponse:
    handle = request.idempotency.as_async()  # type: ignore[attr-defined]
    await handle.save_checkpoint(b"half-way")
    return HttpResponse(run())


def upload(request: HttpRequest) -> HttpResponse:
    file: Any = request.FILES["file"]
    run()
    return HttpResponse(f"{file.name} {file.size} {request.POST['note']}")


def missing(request: HttpRequest) -> HttpResponse:
    run()
    raise Http404


def denied(request: HttpRequest) -> HttpResponse:
    run()
    raise PermissionDenied


def throwing(request: HttpRequest) -> HttpResponse:
    if len(runs) == 0:
        run()
        raise RuntimeError("fell over")
    return HttpResponse(run())


def harmless(request: HttpRequest) -> HttpResponse:
    if len(runs) == 0:
        run()
        raise NoEffect("nothing was changed")
    return HttpResponse(run())


def file(request: HttpRequest) -> FileResponse:
    run()
    # Django closes it with the response.
    content = tempfile.TemporaryFile()  # noqa: SIM115
    content.write(bytes(range(256)) * 100)
    content.seek(0)
    return FileResponse(content, content_type="application/x-test")


class Large:
    """An oversized stream that records when it is drained and when it is closed."""

    def __init__(self) -> None:
        self.left = 40

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if self.left == 0:
            drained.append("worked off")
            raise StopIteration
        self.left -= 1
        return b"x" * 64 * 1024

    def close(self) -> None:
        drained.append("closed")


def large(request: HttpRequest) -> StreamingHttpResponse:
    run()
    return StreamingHttpResponse(Large())


async def large_async(request: HttpRequest) -> StreamingHttpResponse:
    run()

    async def pieces() -> AsyncIterator[bytes]:
        for _ in range(40):
            yield b"x" * 64 * 1024
        drained.append("worked off")

    return StreamingHttpResponse(pieces())


async def small_async(request: HttpRequest) -> StreamingHttpResponse:
    what = run()

    async def pieces() -> AsyncIterator[bytes]:
        yield what.encode()
        yield b" in two"

    return StreamingHttpResponse(pieces())


@method_decorator(csrf_exempt, name="dispatch")
@method_decorator(idempotent(methods=["PUT"]), name="dispatch")
class ByClass(View):
    def put(self, request: HttpRequest) -> HttpResponse:
        return HttpResponse(run())

    def post(self, request: HttpRequest) -> HttpResponse:
        return HttpResponse(run())


@idempotent(required=False)
def optional(request: HttpRequest) -> HttpResponse:
    return HttpResponse(run())


@not_idempotent
def alone(request: HttpRequest) -> HttpResponse:
    return HttpResponse(run())


def answering(get_response: Any) -> Any:
    """An inner middleware that responds itself if the header is set."""

    def middleware(request: HttpRequest) -> HttpResponseBase:
        if "X-Maintenance" in request.headers:
            return HttpResponse("come back later", status=200)
        response: HttpResponseBase = get_response(request)
        return response

    return middleware


def reading(get_response: Any) -> Any:
    """An outer middleware that reads the body first."""

    def middleware(request: HttpRequest) -> HttpResponseBase:
        assert request.POST is not None
        response: HttpResponseBase = get_response(request)
        return response

    return middleware


def consuming(get_response: Any) -> Any:
    """An outer middleware that discards the body."""
    return lambda request: request.read() and get_response(request)


def converting(get_response: Any) -> Any:
    """An inner middleware that converts exceptions to responses."""

    class Converting:
        def __call__(self, request: HttpRequest) -> HttpResponseBase:
            response: HttpResponseBase = get_response(request)
            return response

        def process_exception(self, request: HttpRequest, exception: Exception) -> HttpResponse:
            return HttpResponse("sorry", status=503)

    return Converting()


urlpatterns = [
    path("work", csrf_exempt(work)),
    path("work-async", work_async),
    path("upload", upload),
    path("missing", missing),
    path("denied", denied),
    path("throwing", throwing),
    path("harmless", harmless),
    path("file", file),
    path("large", large),
    path("large-async", large_async),
    path("small-async", small_async),
    path("class", ByClass.as_view()),
    path("optional", optional),
    path("alone", alone),
]
