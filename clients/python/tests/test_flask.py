"""Flask decorator behaviour that the HTTP suite does not cover."""

import io
from contextlib import suppress
from typing import Any

import pytest
from flask import (
    Blueprint,
    Flask,
    Response,
    abort,
    has_app_context,
    jsonify,
    redirect,
    request,
    send_file,
    stream_with_context,
)
from flask_cors import cross_origin

from claimlock import Claimlock, NoEffect
from claimlock.flask import current_claim, idempotent
from claimlock.wsgi import IdempotencyMiddleware, Rule


@pytest.fixture
def serve(claimlock_client: Claimlock, name: str) -> Any:
    def build(view: Any, before: Any = lambda: None, outer: Any = lambda view: view, **options: Any) -> Any:
        app = Flask(__name__)
        app.before_request(lambda: (before(), None)[1])
        app.register_error_handler(LookupError, lambda error: ("declined", 402))
        once = idempotent(
            client=claimlock_client, scope=lambda request: name, on_lease_over="mark_uncertain", **options
        )
        app.post("/")(outer(once(view)))
        return lambda **body: app.test_client().post("/", headers={"Idempotency-Key": "k"}, buffered=True, **body)

    return build


async def async_view() -> Any:
    return "declined", 402


def streamed() -> Any:
    return stream_with_context(request.method for _ in range(5))


@pytest.mark.parametrize(
    ("view", "status"),
    [
        (lambda: "grüße", 200),
        (lambda: b"\xff", 200),
        (lambda: [1], 200),
        (lambda: ({"error": "declined"}, 402), 402),
        (lambda: ("made", {"Location": "/1"}), 200),
        (lambda: (jsonify(1), "201 Created", [("Link", "a"), ("Link", "b")]), 201),
        (lambda: ("", 204), 204),
        (lambda: redirect("/1", 308), 308),
        (lambda: redirect("/1", 303), 303),
        (lambda: Response("a WSGI callable", 202).__call__, 202),
        (lambda: send_file(io.BytesIO(b"file"), "application/pdf"), 200),
        (lambda: abort(404), 404),
        (lambda: [][0], 402),
        (streamed, 200),
        (async_view, 402),
    ],
)
def test_every_return_form_is_replayed(serve: Any, view: Any, status: int) -> None:
    post = serve(view)
    plain, first, retry = serve(view, methods=[])(), post(), post()
    assert retry.headers["Idempotency-Replayed"] == "true"
    for response in (first, retry):
        assert (response.status_code, response.data) == (status, plain.data)
        assert {header for header in plain.headers if header[0] != "Date"} <= set(response.headers)


def test_outer_decorator_unpacks(serve: Any, caplog: Any) -> None:
    def envelope(view: Any) -> Any:
        body, status = view()
        return {"data": body}, status

    post = serve(lambda: ([1], 201), outer=lambda view: cross_origin()(lambda: envelope(view)))
    for origin, body, status in ("http://a", 1, 201), ("http://b", 1, 201), ("http://c", 2, 422):
        response = post(json=body, environ_overrides={"HTTP_ORIGIN": origin})
        assert (response.status_code, response.access_control_allow_origin) == (status, origin)
        assert status == 422 or response.json == {"data": [1]}
    assert "TypeError" not in caplog.text


def no_effect() -> None:
    raise NoEffect("declined")


@pytest.mark.parametrize(
    ("view", "statuses"),
    [
        (lambda: abort(401), (401, 409)),
        (lambda: abort(429), (429, 409)),
        (lambda: current_claim().no_effect() or abort(429), (429, 200)),
        (no_effect, (500, 200)),
        (lambda: 1 / 0, (500, 409)),
        (lambda: None, (500, 409)),
        (lambda: (str(1 / n) for n in (1, 0)), (500, 409)),
    ],
)
def test_failures_are_not_stored(serve: Any, view: Any, statuses: tuple[int, int]) -> None:
    first, retry = serve(view)(), serve(lambda: "done")()
    assert (first.status_code, retry.status_code) == statuses
    assert retry.text == "done" or retry.json["type"].endswith("/uncertain")


def test_large_stream_keeps_context(serve: Any) -> None:
    post = serve(streamed, max_response=5)
    assert post().text == "POST" * 5
    assert not has_app_context()
    assert post().json["type"].endswith("/response-gone")


def test_replay_is_not_processed_twice(serve: Any) -> None:
    post = serve(lambda: "done", outer=lambda view: lambda: f"[{view()}]")
    assert post().text == post().text == "[done]"


def test_restore_accepts_a_view_result(serve: Any) -> None:
    post = serve(lambda: "done", store_as=lambda response, request: 7, restore=lambda id, request: ([id], 202))
    first, retry = post(), post()
    assert (first.text, retry.json, retry.status_code) == ("done", [7], 202)


BODIES = {
    "multipart": (
        lambda text: {"data": {"n": "ü", "f": (io.BytesIO(text.encode()), "ä.txt")}},
        lambda: request.files["f"].read(),
    ),
    "urlencoded": (lambda text: {"data": {"f": text}}, lambda: request.form["f"]),
    "json": (lambda text: {"json": text}, lambda: request.json),
}


@pytest.mark.parametrize(("body", "view"), BODIES.values(), ids=BODIES)
@pytest.mark.parametrize(
    "before", [lambda: None, lambda: request.form, lambda: request.data, lambda: request.get_data()]
)
def test_preread_body_is_compared(serve: Any, body: Any, view: Any, before: Any) -> None:
    post = serve(view, before)
    assert (post(**body("a")).text, post(**body("b")).status_code) == ("a", 422)
    assert serve(view)(**body("a")).headers["Idempotency-Replayed"] == "true"


@pytest.mark.parametrize("size", [1, -1])
def test_consumed_body_is_misconfigured(serve: Any, size: int, caplog: pytest.LogCaptureFixture) -> None:
    response = serve(lambda: "done", lambda: request.stream.read(size))(data=b"abc")
    assert response.json["type"].endswith("/misconfigured")
    assert "fingerprint option" in caplog.text


def test_misplaced_decorator_fails(claimlock_client: Claimlock) -> None:
    app, shop = Flask(__name__), Blueprint("shop", __name__)
    once = idempotent(client=claimlock_client, shared=True, on_lease_over="take_over")
    once(app.post("/app")(lambda: pytest.fail("the view ran")))
    once(shop.post("/shop")(lambda: pytest.fail("the view ran")))
    app.post("/protected", endpoint="protected")(once(app.post("/plain", endpoint="plain")(lambda: "done")))
    app.register_blueprint(shop)
    app.testing = True
    for path in ("/app", "/shop"):
        with pytest.raises(RuntimeError, match="below the route decorator"):
            app.test_client().post(path)
    assert [app.test_client().post(path).status_code for path in ("/plain", "/protected")] == [200, 400]
    with pytest.raises(TypeError, match="decorate its methods"):
        once(type("Orders", (), {}))
    with pytest.raises(TypeError, match="decorate its views"):
        once(shop)


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
@pytest.mark.parametrize("hook", ["after_request", "teardown_request", "teardown_appcontext", "handled"])
def test_failed_commit(claimlock_client: Claimlock, name: str, method: str, hook: str) -> None:
    app, runs = Flask(__name__), []
    once = idempotent(client=claimlock_client, shared=True, on_lease_over="take_over")
    app.route("/", methods=[method])(once(lambda: runs.append(1) or runs))

    @getattr(app, hook, app.after_request)
    def commit(response: Any) -> Any:
        return response if len(runs) > 1 else Response(status=400) if hook == "handled" else 1 / 0

    request = {"method": method, "headers": {"Idempotency-Key": name}, "buffered": True}
    with suppress(ZeroDivisionError):
        app.test_client().open(**request)
    assert [app.test_client().open(**request).json for _ in range(2)] == [[1, 1]] * 2


def test_rule_covers_extra_slashes(claimlock_client: Claimlock, name: str) -> None:
    app, runs, rules = Flask(__name__), [], [Rule("/pay"), Rule("*", protect=False)]
    app.post("/pay")(lambda: runs.append(1) or "paid")
    app.wsgi_app = IdempotencyMiddleware(
        app.wsgi_app, rules=rules, client=claimlock_client, shared=True, on_lease_over="take_over"
    )
    for _ in range(2):
        app.test_client().post(headers={"Idempotency-Key": name}, environ_overrides={"PATH_INFO": "//pay"})
    assert runs == [1]
