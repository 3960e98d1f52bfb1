"""Django middleware behaviour that the HTTP suite does not cover."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

pytest.importorskip("django")

from . import django_setup  # noqa: F401

# isort: split
from django.core.exceptions import ImproperlyConfigured
from django.core.files.uploadedfile import SimpleUploadedFile
from django.http import HttpRequest
from django.test import AsyncClient, Client, RequestFactory, override_settings

from claimlock import Claimlock
from claimlock.django import IdempotencyMiddleware

from . import django_site as site

OURS = "claimlock.django.IdempotencyMiddleware"
REPLAYED = "Idempotency-Replayed"
Configure = Callable[..., None]


@pytest.fixture
def configure(claimlock_client: Claimlock, name: str) -> Iterator[Configure]:
    """Sets CLAIMLOCK and the outer and inner middleware for one test."""
    changed: list[Any] = []

    def set_up(around: list[str] | None = None, within: list[str] | None = None, **options: Any) -> None:
        defaults = {"client": claimlock_client, "scope": lambda request: name, "on_lease_over": "take_over"}
        change = override_settings(
            MIDDLEWARE=[*(around or []), OURS, *(within or [])], CLAIMLOCK={**defaults, **options}
        )
        change.enable()
        changed.append(change)

    site.runs.clear()
    site.drained.clear()
    yield set_up
    for change in changed:
        change.disable()


def twice(path: str, **request: Any) -> tuple[Any, Any]:
    client = Client(raise_request_exception=False)
    headers = {"Idempotency-Key": "k", **request.pop("headers", {})}
    return client.post(path, headers=headers, **request), client.post(path, headers=headers, **request)


def twice_async(path: str, **request: Any) -> tuple[Any, Any]:
    async def ask() -> tuple[Any, Any]:
        client = AsyncClient(raise_request_exception=False)
        headers = {"Idempotency-Key": "k", **request.pop("headers", {})}
        return await client.post(path, headers=headers, **request), await client.post(path, headers=headers, **request)

    return asyncio.run(ask())


BOTH = pytest.mark.parametrize("ask", [twice, twice_async])


class TestView:
    @BOTH
    def test_replay_omits_cookie(self, configure: Configure, ask: Any) -> None:
        configure()
        first, second = ask("/work")
        assert first.content == second.content == b"run 1 attempt 1"
        assert second[REPLAYED] == "true"
        assert "seen" in first.cookies
        assert "seen" not in second.cookies

    @BOTH
    def test_async_view_uses_claim(self, configure: Configure, ask: Any) -> None:
        configure()
        first, second = ask("/work-async")
        assert first.content == second.content == b"run 1"

    @BOTH
    @pytest.mark.parametrize(("path", "status"), [("/missing", 404), ("/denied", 403)])
    def test_raised_4xx_is_stored(self, configure: Configure, ask: Any, path: str, status: int) -> None:
        configure()
        first, second = ask(path)
        assert (first.status_code, second.status_code, len(site.runs)) == (status, status, 1)
        assert second[REPLAYED] == "true"

    @BOTH
    @pytest.mark.parametrize(
        ("path", "options", "status", "content"),
        [
            ("/throwing", {"stored_statuses": range(200, 600)}, 200, "run 2"),
            ("/harmless", {"on_lease_over": "mark_uncertain"}, 200, "run 2"),
            ("/throwing", {"on_lease_over": "mark_uncertain"}, 409, '/uncertain"'),
        ],
        ids=["never stored", "no effect frees the key", "marks uncertain"],
    )
    def test_exception(self, configure: Configure, ask: Any, path: str, options: Any, status: int, content: str):
        configure(**options)
        first, second = ask(path)
        assert (first.status_code, second.status_code) == (500, status)
        assert content in second.text

    def test_converted_no_effect_frees_key(self, configure: Configure) -> None:
        # Django calls the innermost first, so an outer middleware sees the exception after ours.
        configure(around=["tests.django_site.converting"], on_lease_over="mark_uncertain")
        first, second = twice("/harmless")
        assert (first.status_code, second.content) == (503, b"run 2")

    def test_exception_propagates(self, configure: Configure) -> None:
        configure()
        with override_settings(DEBUG_PROPAGATE_EXCEPTIONS=True), pytest.raises(RuntimeError, match="fell over"):
            Client().post("/throwing", headers={"Idempotency-Key": "k"})
        assert Client().post("/throwing", headers={"Idempotency-Key": "k"}).content == b"run 2"


class TestOtherMiddleware:
    @BOTH
    def test_inner_response_is_not_stored(self, configure: Configure, ask: Any) -> None:
        configure(within=["tests.django_site.answering"], on_lease_over="mark_uncertain")
        first, _ = ask("/work", headers={"X-Maintenance": "1"})
        assert first.content == b"come back later"
        assert site.runs == []
        first, second = ask("/work")
        # The earlier requests never claimed the key.
        assert first.content == second.content == b"run 1 attempt 1"

    def test_csrf_failure_claims_no_key(self, configure: Configure) -> None:
        configure(around=["django.middleware.csrf.CsrfViewMiddleware"])
        client = Client(enforce_csrf_checks=True)
        assert client.post("/optional", headers={"Idempotency-Key": "k"}).status_code == 403
        token = "a" * 32
        client.cookies["csrftoken"] = token
        answer = client.post("/optional", headers={"Idempotency-Key": "k", "X-CSRFToken": token})
        assert answer.content == b"run 1"

    def test_consumed_body_is_reported(self, configure: Configure, caplog: pytest.LogCaptureFixture) -> None:
        configure(around=["tests.django_site.consuming"])
        answer, _ = twice("/upload", data={"file": SimpleUploadedFile("a.txt", b"abc"), "note": "n"})
        assert answer.status_code == 500
        assert answer.json()["type"].endswith("/misconfigured")
        assert "fingerprint" in caplog.text

    def test_parsed_form_fingerprint(self, configure: Configure) -> None:
        def upload(content: bytes) -> Any:
            data = {"file": SimpleUploadedFile("ä.txt", content), "note": "grüße"}
            return Client().post("/upload", data, headers={"Idempotency-Key": "k"})

        configure(around=["tests.django_site.reading"])
        assert (upload(b"abc").content.decode(), upload(b"abd").status_code) == ("ä.txt 3 grüße", 422)
        with override_settings(MIDDLEWARE=[OURS]):
            assert upload(b"abc")[REPLAYED] == "true"

    def test_custom_fingerprint_needs_no_body(self, configure: Configure) -> None:
        configure(around=["tests.django_site.reading"], fingerprint=lambda request: request.POST["note"])
        first, second = twice("/upload", data={"file": SimpleUploadedFile("a.txt", b"abc"), "note": "n"})
        assert first.content == second.content == b"a.txt 3 n"
        assert len(site.runs) == 1


class TestBodies:
    @BOTH
    def test_upload_over_django_limit(self, configure: Configure, ask: Any) -> None:
        configure(fingerprint=lambda request: request.POST["note"])
        with override_settings(DATA_UPLOAD_MAX_MEMORY_SIZE=1000):
            file = SimpleUploadedFile("a.bin", b"x" * 3_000_000)
            first, _ = ask("/upload", data={"file": file, "note": "n"})
        assert first.content == b"a.bin 3000000 n"

    @BOTH
    def test_oversized_body_is_rejected(self, configure: Configure, ask: Any) -> None:
        configure(max_body=1000)
        answer, _ = ask("/work", data=b"x" * 1001, content_type="application/octet-stream")
        assert answer.status_code == 413
        assert site.runs == []

    @BOTH
    def test_file_replay(self, configure: Configure, ask: Any) -> None:
        configure()
        first, second = ask("/file")
        assert content_of(first) == second.content == bytes(range(256)) * 100
        assert second["Content-Type"] == "application/x-test"

    @BOTH
    def test_stream_replay(self, configure: Configure, ask: Any) -> None:
        configure()
        first, second = ask("/small-async")
        assert content_of(first) == second.content == b"run 1 in two"

    def test_large_stream_drains_before_close(self, configure: Configure) -> None:
        configure()
        first, second = twice("/large")
        assert len(content_of(first)) == 40 * 64 * 1024
        first.close()
        assert site.drained == ["worked off", "closed"]
        assert second.status_code == 409

    def test_unread_large_stream_drains(self, configure: Configure) -> None:
        configure()
        request = RequestFactory().post("/large", headers={"Idempotency-Key": "k"})
        response: Any = around(site.large)(request)
        assert len(next(iter(response))) > 0
        response.close()
        assert site.drained == ["worked off", "closed"]
        assert twice("/large")[0].json()["type"].endswith("/response-gone")

    def test_unread_async_stream_drains(self, configure: Configure) -> None:
        configure()

        async def ask() -> None:
            response: Any = await AsyncClient().post("/large-async", headers={"Idempotency-Key": "k"})
            async for chunk in response:
                assert chunk
                break
            await asyncio.to_thread(response.close)
            until = asyncio.get_running_loop().time() + 20
            while site.drained != ["worked off"]:
                assert asyncio.get_running_loop().time() < until
                await asyncio.sleep(0.01)

        asyncio.run(ask())
        assert twice("/large-async")[0].status_code == 409


def around(view: Any) -> IdempotencyMiddleware:
    """The middleware, called as Django's handler calls it."""
    middleware = IdempotencyMiddleware(lambda request: middleware.process_view(request, view, (), {}) or view(request))
    return middleware


class TestSettings:
    def test_view_options_and_exemption(self, configure: Configure) -> None:
        configure()
        client = Client()
        assert client.post("/work").status_code == 400
        assert client.post("/optional").content == b"run 1"
        assert client.post("/alone", headers={"Idempotency-Key": "k"}).content == b"run 2"
        assert client.post("/alone", headers={"Idempotency-Key": "k"}).content == b"run 3"
        assert client.put("/class").status_code == 400
        assert client.post("/class").content == b"run 4"
        assert client.post("/nowhere").status_code == 404
        assert client.get("/work", headers={"Idempotency-Key": "k"}).content == b"run 5 attempt None"

    def test_marked_views_only(self, configure: Configure) -> None:
        configure(views="marked")
        assert Client().post("/work").status_code == 200
        assert Client().put("/class").status_code == 400

    def test_dotted_path_callbacks(self, configure: Configure) -> None:
        configure(scope="tests.test_django.scope_by_name")
        assert Client().post("/work", headers={"Idempotency-Key": "k"}).status_code == 200

    @pytest.mark.parametrize(
        "wrong", [{"scope": None}, {"on_lease_over": "whatever"}, {"views": "some"}, {"retries": 3}]
    )
    def test_invalid_settings(self, configure: Configure, wrong: dict[str, Any]) -> None:
        configure(**wrong)
        with pytest.raises(ImproperlyConfigured, match=r"settings\.CLAIMLOCK"):
            IdempotencyMiddleware(lambda request: None)

    def test_async_callback_in_sync_app(self, configure: Configure) -> None:
        async def scope(request: HttpRequest) -> str:
            await asyncio.sleep(0)
            return ""

        configure(scope=scope)
        with pytest.raises(RuntimeError, match="async"):
            Client().post("/work", headers={"Idempotency-Key": "k"})


def scope_by_name(request: HttpRequest) -> str:
    return f"scope of {id(request)}"


def content_of(response: Any) -> bytes:
    async def read() -> bytes:
        return b"".join([chunk async for chunk in response.streaming_content])

    if not response.streaming:
        return bytes(response.content)
    return asyncio.run(read()) if response.is_async else b"".join(response.streaming_content)


def test_view_survives_cancellation(configure: Configure) -> None:
    configure()

    async def ask() -> bytes:
        started, gate = asyncio.Event(), asyncio.Event()

        async def view(request: HttpRequest) -> Any:
            if response := await middleware.process_view(request, view, (), {}):
                return response
            started.set()
            await gate.wait()
            return site.HttpResponse(site.run())

        middleware: Any = IdempotencyMiddleware(view)

        def request() -> HttpRequest:
            return RequestFactory().post("/work", headers={"Idempotency-Key": "k"})

        serving = asyncio.ensure_future(middleware(request()))
        await started.wait()
        serving.cancel()
        with pytest.raises(asyncio.CancelledError):
            await serving
        gate.set()
        while (answer := await middleware(request())).status_code == 409:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        assert answer[REPLAYED] == "true"
        return bytes(answer.content)

    assert asyncio.run(ask()) == b"run 1"
