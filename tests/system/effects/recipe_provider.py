"""Plays Stripe or a bank for a client's recipe, and checks its checkout against the tables of recipe_replies.md.

    python3 recipe_provider.py LANGUAGE stripe|bank DATABASE_URL [REPLY]

For each output line "URL KEY CENTS", the client's test runs the checkout once with those values, abandons the claim,
and writes the outcome as a line. The remaining output is the report: "ok", or a line for each wrong attempt.
The checkout must put the payment's ID in the table `orders`, and at Stripe, charge the card pm_1 of the customer cus_1.
For a control, REPLY selects one row, which then follows a payment that leaves a connection open.
The REPLY "No customer" instead has the checkout look up a payment that only Stripe's search finds.

It uses only the standard library and psql, so that every client's tests can start it.
"""

import json
import re
import shlex
import socket
import struct
import subprocess
import sys
import threading
from collections import namedtuple
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit
from uuid import uuid4

TABLES = Path(__file__).with_name("recipe_replies.md")
EXPORTS = Path(__file__).parents[3] / "docs/operations/provider-exports.md"
Reply = namedtuple("Reply", "name http error payment stripe bank resend lookup")


def read_table(heading):
    section = TABLES.read_text().split(f"\n## {heading}\n")[1].split("\n## ")[0]
    rows = [line.split("|")[1:-1] for line in section.splitlines() if line.startswith("| ")]
    return [[cell.strip(" `") for cell in row] for row in rows[1:]]


REPLIES = {row[0]: Reply(*row) for row in read_table("Replies")}
PAID, RATE_LIMIT = REPLIES["Paid"], REPLIES["Rate limit"]
LOST_REQUEST = REPLIES["Lost request, as in a crash before sending"]
OTHER_PAYMENT = {"id": "pi_other", "object": "payment_intent", "status": "succeeded", "metadata": {}}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def read_body(self):
        if length := self.headers["Content-Length"]:
            return self.rfile.read(int(length))
        # stripe-go sends chunks.
        size = int(self.rfile.readline(), 16)
        chunk = self.rfile.read(size + len("\r\n"))[:size]
        return chunk and chunk + self.read_body()

    def do_POST(self):
        case, body = self.server.suite.case, self.read_body().decode()
        reply = case.reply if case.requests == 0 else RATE_LIMIT if case.is_stripe else PAID
        case.requests += 1
        reference = re.search("[0-9a-f]{32}", body)[0]
        if case.is_stripe:
            sent = {name: value.lower() for name, value in parse_qsl(body)} | {"key": self.headers["Idempotency-Key"]}
            needed = {"customer": "cus_1", "payment_method": "pm_1", "confirm": "true", "off_session": "true"}
            if not sent.items() >= (needed | {"key": reference, "metadata[reference]": reference}).items():
                case.fail(f"the request has {sent}")
        self.send_reply(reply, case.create(reply.payment, reference) if reply.payment else None)

    def do_GET(self):
        case, url = self.server.suite.case, urlsplit(self.path)
        query = dict(parse_qsl(url.query))
        found = [each for each in case.payments if each["metadata"]["reference"] in self.path]
        page = {"object": "list", "url": url.path, "has_more": False}
        if url.path.endswith("/search"):
            # As in India, there is no search. The exception is for payments that no list has.
            if case.customer:
                self.send_reply(REPLIES["Other invalid request"])
            else:
                self.send_json(200, page | {"object": "search_result", "data": found})
        elif case.is_stripe and (query.get("customer") != "cus_1" or not self.headers["Authorization"]):
            self.send_reply(REPLIES["No permission"])
        elif case.is_stripe and "starting_after" not in query:
            self.send_json(200, page | {"data": [OTHER_PAYMENT], "has_more": True})
        elif case.lookup_error:
            self.send_reply(case.lookup_error)
        elif case.is_stripe:
            self.send_json(200, page | {"data": [OTHER_PAYMENT, *(case.payments if case.customer else [])]})
        else:
            self.send_json(*((200, found[0]) if found else (404, {})))

    def send_reply(self, reply, payment=None):
        if reply.http.startswith("reset"):
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.close_connection = True
            return
        status = int(reply.http)
        error = {"type": "invalid_request_error", **dict(each.split("=") for each in shlex.split(reply.error))}
        headers = {"Idempotent-Replayed": "true"} if error.pop("replayed", None) else {}
        if payment and (status == 200 or not self.server.suite.case.is_stripe):
            self.send_json(status, payment)
        elif reply.error:
            error |= {"payment_intent": payment} if payment and status < 500 else {}
            self.send_body(status, json.dumps({"error": error}).encode(), **headers)
        else:
            self.send_body(status, b"<html>Not from the API</html>")

    def send_json(self, status, value):
        self.send_body(status, json.dumps(value).encode())

    def send_body(self, status, body, **headers):
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body)))
        if status == 307:
            self.send_header("Location", self.server.suite.urls["refused"])
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_):
        pass


class Server(ThreadingHTTPServer):
    def shutdown_request(self, request):
        # The default sends FIN first, which would turn a reset into an orderly close.
        request.close()


class Case:
    """One key. The provider never deduplicates, so a request that should not have been sent shows as a charge."""

    def __init__(self, suite, name):
        self.suite, self.name, self.is_stripe = suite, name, suite.is_stripe
        self.key = f"recipe-{uuid4()}"
        self.payment_id, self.payments, self.expected_charges = f"pi_{self.key}", [], 0
        self.customer, self.lookup_error, self.has_stored_result = "cus_1", None, False
        suite.case = self

    def create(self, status, reference):
        payment = {"id": self.payment_id, "object": "payment_intent", "metadata": {"reference": reference}}
        if self.is_stripe and status == "declined":
            payment |= {"status": "requires_payment_method", "last_payment_error": {"type": "card_error"}}
        elif self.is_stripe or status == "succeeded":
            payment["status"] = status
        else:
            payment["status"] = "declined" if status in ("declined", "canceled") else "pending"
        self.payments.append(payment)
        return payment

    def store(self, result):
        result, self.has_stored_result = result.replace("ID", self.payment_id), True
        self.suite.query(f"UPDATE claimlock_effects SET result = '{result}' WHERE key = '{self.key}' RETURNING 1")

    def attempt(self, reply, outcome, *, sends):
        """Runs the checkout, which must end with this outcome. If `sends`, it must make the call."""
        self.reply, self.requests = reply, 0
        cents = 0 if reply.name == "Amount of 0" else 4200
        print(self.suite.urls.get(reply.http, self.suite.url), self.key, cents, flush=True)
        actual = input()
        orders, calls, functions, result = self.suite.query(
            f"SELECT (SELECT count(*) FROM orders WHERE orders::text LIKE '%{self.key}%'),"
            f" (SELECT count(*) FROM claimlock_pending WHERE key = '{self.key}'),"
            f" (SELECT count(*) FROM claimlock_unfinished WHERE key = '{self.key}'),"
            f" (SELECT result FROM claimlock_effects WHERE key = '{self.key}' AND name = 'charge')"
        )
        summary = "{}, {} requests, {} charges, {} orders, {} pending calls, {} unfinished functions"
        charges = sum(each["status"] == "succeeded" for each in self.payments)
        got = summary.format(actual, self.requests, charges, orders, calls, functions)

        requests = int(sends and reply.http != "refused" and (cents > 0 or self.is_stripe))
        self.expected_charges += requests * (reply.payment == "succeeded")
        if self.is_stripe and self.suite.language == "typescript" and reply.http.startswith("reset"):
            requests *= 2
        is_paid, is_pending = outcome == "ordered", outcome == "pending"
        left = map(int, (is_paid, is_pending and not self.has_stored_result, is_pending))
        new_result = {"id": self.payment_id, "paid": is_paid}
        if got != (expected := summary.format(outcome, requests, self.expected_charges, *left)):
            self.fail(f"got {got}; expected {expected}")
        elif result and not self.has_stored_result and json.loads(result) != new_result:
            self.fail(f"it stored {result}")

    def fail(self, message):
        self.suite.failures.append(f"{self.name}: {message}")


class Suite:
    def __init__(self, language, provider, psql):
        self.language, self.is_stripe, self.psql, self.failures = language, provider == "stripe", psql, []
        # Bound without listening, so that it refuses connections and nobody else gets its port.
        self.closed = socket.socket()
        self.closed.bind(("127.0.0.1", 0))
        self.url = self.serve()
        self.urls = {"reset-new": self.serve(), "refused": f"http://127.0.0.1:{self.closed.getsockname()[1]}"}

    def serve(self):
        server = Server(("127.0.0.1", 0), Handler)
        server.suite = self
        threading.Thread(target=server.serve_forever, daemon=True).start()
        return f"http://127.0.0.1:{server.server_port}"

    def query(self, statement):
        print(f"{statement};", file=self.psql.stdin, flush=True)
        return self.psql.stdout.readline().rstrip("\n").split("|")

    def check_first_reply(self, reply):
        first, retry = (reply.stripe if self.is_stripe else reply.bank).split(", ")
        case = Case(self, f"{reply.name}, as a first reply")
        case.attempt(reply, first, sends=True)
        case.attempt(PAID, retry, sends=first == "no effect" or (self.is_stripe and not reply.payment))

    def check_resend(self, reply):
        case = Case(self, f"{reply.name}, to a resend")
        case.attempt(LOST_REQUEST, "pending", sends=True)
        case.attempt(reply, reply.resend if self.is_stripe else "pending", sends=self.is_stripe)

    def check_another_card(self):
        case = Case(self, "Another card, after a stored rejection")
        for name in ("Deleted card", "Changed request", "Changed request"):
            case.attempt(REPLIES[name], "no effect", sends=True)

    def check_lookup(self, reply, customer="cus_1"):
        case = Case(self, f"{reply.name}, in a lookup for {customer}")
        case.attempt(LOST_REQUEST._replace(payment=reply.payment or "succeeded"), "pending", sends=True)
        case.customer, case.lookup_error = customer, None if reply.payment else reply
        case.attempt(PAID if reply.payment else reply, reply.lookup, sends=False)

    def check_stored_result(self, result, outcome):
        case = Case(self, f"The stored result {result}")
        case.attempt(LOST_REQUEST, "pending", sends=True)
        case.store(result)
        case.attempt(PAID, outcome, sends=False)

    def check_all(self):
        for reply in REPLIES.values():
            self.check_first_reply(reply)
            self.check_resend(reply)
            self.check_lookup(reply)
        if self.is_stripe:
            self.check_another_card()
        for languages, result, outcome in read_table("Stored results"):
            if languages == "all" or self.language in languages.split():
                self.check_stored_result(result, outcome)
        templates = re.findall(r"--result '(.*?)'", EXPORTS.read_text())
        assert templates, f"{EXPORTS} has no --result"
        for template in templates:
            self.check_stored_result(re.sub("{{.*?}}", "ID", template), "ordered")


def main(language, provider, database_url, only=None):
    command = ["psql", "--no-psqlrc", "--quiet", "--no-align", "--tuples-only", "--set=ON_ERROR_STOP=1", database_url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as psql:
        suite = Suite(language, provider, psql)
        if only == "No customer":
            suite.check_lookup(PAID, customer=None)
        elif only:
            suite.check_first_reply(PAID)
            suite.check_first_reply(REPLIES[only])
        else:
            suite.check_all()
        # Other tests share the database.
        for table, key in [("claimlock_resumables", "step->>'key'"), ("claimlock_effects", "key")]:
            print(f"DELETE FROM {table} WHERE {key} LIKE 'recipe-%';", file=psql.stdin)
    assert psql.returncode == 0, "psql failed"
    print("\n".join(suite.failures) or "ok")


if __name__ == "__main__":
    main(*sys.argv[1:])
